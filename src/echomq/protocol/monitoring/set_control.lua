-- set_control: Set one field of a worker's desired state, and notify the worker.
--
-- Keys:
--   base     the key prefix of the worker's first queue
--   control  the desired state (hash)
-- Args:
--   id       the worker's control id, which is published on the channel `controls`
--   field    `paused`, `concurrency`, `drain`, `stop` or `stacks`
--   value    a non-negative integer
-- Reply:
--   `1`: stored, for a day
--
-- This is how an operator controls a running worker. The request is stored, and the message only prompts the worker to
-- call `read_control`, so a worker that misses the message can still find the request.
--@use parse_int
--@use format_int
--@use read_key

local FIELDS = { paused = true, concurrency = true, drain = true, stop = true, stacks = true }
if not FIELDS[field] then
  return redis.error_reply('ERR field must be paused, concurrency, drain, stop or stacks')
end
read_key('HLEN', control_key) -- type check
redis.call('HSET', control_key, field, format_int(parse_int('value', value, 0)))
redis.call('PEXPIRE', control_key, '86400000')
redis.pcall('PUBLISH', base_key .. 'controls', id)
return 1
