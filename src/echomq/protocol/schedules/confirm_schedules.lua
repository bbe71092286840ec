-- confirm_schedules: Record that a live worker declares these schedules, and report those that it has to register.
--
-- Keys:
--   schedules  schedule names by next run (zset)
-- Args:
--   {name}     schedule name, up to 1000
--   {version}  identifies the schedule's settings in the worker's code
-- Reply:
--   `[name, ...]`: the schedules that are missing or were registered with another version
--
-- Workers call this every few seconds for the schedules that their code defines (*declares*). A worker then calls
-- `register_schedule` for each returned name, which also restores a schedule that the server has lost.
--
-- The field `declared_at` of a schedule's hash shows operators whether any worker still has the schedule in its code.
-- It is written at most every ten seconds, however many workers there are.
--@use now_ms
--@use format_int
--@use parse_counter
--@use read_fields
--@use read_key

if #ARGV > 1000 * more_args_width then
  return redis.error_reply('ERR confirm_schedules takes at most 1000 schedules')
end
local now, outdated = now_ms(), {}
for i = more_args_at, #ARGV, more_args_width do
  local key = schedules_key .. ':' .. ARGV[i]
  local row = read_key('ZSCORE', schedules_key, ARGV[i]) and read_fields(key, 'version', 'declared_at')
  if not row or row.version ~= ARGV[i + 1] then
    outdated[#outdated + 1] = ARGV[i]
  elseif row.declared_at and math.abs(now - (parse_counter(row.declared_at) or 0)) >= 10000 then
    -- This HDEL removes nothing. It is allowed at maxmemory, and so is every write after the first.
    redis.call('HDEL', key, '')
    redis.call('HSET', key, 'declared_at', format_int(now))
  end
end
return outdated
