-- reprocess_many: Make one batch of dead jobs ready again, oldest first.
--
-- Keys:
--   dead      dead jobs (zset)
--   base      the queue's key prefix
-- Args:
--   limit     maximum ids to examine, 1 to 1000
--   after     id from the previous reply, or empty
--   fresh     1 to reset the attempt count, or empty
--   [spared]  space-separated error prefixes to skip, such as `cancelled expired`
-- Reply:
--   `["reprocessed", count, next]`: pass `next` as `after` until it is empty
--
-- Ghosts are dropped and corrupt jobs stay dead. Prefixes are checked on the server, so a job that is cancelled
-- concurrently cannot be revived by mistake.
--@use is_wrong_type
--@use parse_limit
--@use parse_counter
--@use error_prefix
--@use load_lane
--@use revive
--@use range_after
--@use call_in_chunks
--@use flush_lanes

local max_count = parse_limit('limit', limit, 100)
local row_prefix = base_key .. 'job:'
local ids = redis.call('ZRANGE', dead_key, range_after(after), '+', 'BYLEX', 'LIMIT', 0, max_count)
local to_remove, jobs, skip = {}, {}, {}
for prefix in string.gmatch(spared or '', '%S+') do
  skip[prefix] = true
end
redis.call('ZCARD', base_key .. 'pending') -- type check
for i = 1, #ids do
  local id = ids[i]
  local row = redis.pcall('HMGET', row_prefix .. id, 'attempts', 'group', 'last_error')
  local corrupt = row.err and is_wrong_type(row)
  local attempts, group = row[1], row[2] or nil
  if attempts and parse_counter(attempts) and not skip[error_prefix(row[3])] then
    local lane = group and load_lane(base_key, group)
    if not (lane and lane.corruption) then
      to_remove[#to_remove + 1] = id
      jobs[#jobs + 1] = { id = id, attempts = attempts, group = group, lane = lane }
    end
  elseif not corrupt and not attempts then
    to_remove[#to_remove + 1] = id
  end
end
call_in_chunks('ZREM', dead_key, to_remove)
for _, job in ipairs(jobs) do
  revive(base_key, job.id, row_prefix .. job.id, job.attempts, job.group, job.lane, fresh)
end
flush_lanes(base_key)
return { 'reprocessed', #jobs, #ids == max_count and ids[max_count] or '' }
