-- sweep_output: Delete one batch of expired [output](output.md), and start the lifetime of that of finished jobs.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   limit  maximum jobs, 1 to 1000
-- Reply:
--   `count`: jobs handled; call again if it equals the limit
--
-- A completion does not touch the output, so this notices that the row is missing. Works at maxmemory.
--@use parse_limit
--@use now_ms
--@use read_fields
--@use delete_output

local call, base, max_count, now = redis.call, base_key, parse_limit('limit', limit, 100), now_ms()
local open_key, done_key = base .. 'outputs', base .. 'outputs:done'
local expired = call('ZRANGE', done_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, max_count)
local due = call('ZRANGE', open_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, max_count - #expired)
for _, id in ipairs(expired) do
  delete_output(base, id)
end
for _, id in ipairs(due) do
  call('ZREM', open_key, id)
  local job = read_fields(base .. 'job:' .. id, 'attempts', 'state')
  if job.attempts then
    call('ZADD', open_key, now + (job.state == 'active' and 30000 or 600000), id)
  else
    local _, keep_ms = read_output_size(base, id)
    call('ZADD', done_key, now + keep_ms, id)
  end
end
return #expired + #due
