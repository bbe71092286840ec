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
--   `revision`: a number that is higher than that of every earlier change
--
-- The revision is at least the time in Unix ms, so it keeps rising after the key has expired or was lost.
--@use parse_int
--@use parse_counter
--@use now_ms
--@use format_int

local FIELDS = { paused = true, concurrency = true, drain = true, stop = true, stacks = true }
if not FIELDS[field] then
  return redis.error_reply('ERR field must be paused, concurrency, drain, stop or stacks')
end
local number = parse_int('value', value, 0)
local previous = parse_counter(redis.call('HGET', control_key, 'revision') or '0') or 0
local revision = math.max(now_ms(), previous + 1)

redis.call('HSET', control_key, 'revision', format_int(revision), field, format_int(number))
redis.call('PEXPIRE', control_key, '86400000')
redis.pcall('PUBLISH', base_key .. 'controls', id)
return revision
