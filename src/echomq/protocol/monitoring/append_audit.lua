-- append_audit: Add an entry to the audit log and drop the oldest ones.
--
-- Keys:
--   audit  entries, newest first (list)
-- Args:
--   entry  the entry, a JSON object
--   keep   maximum entries to keep
-- Reply:
--   `count`: number of entries now stored
--
-- The audit log records the actions of operators, such as pausing a queue. `read_audit` reads it.
--@use parse_int
--@use read_key

local max_count = parse_int('keep', keep, 1)
read_key('LLEN', audit_key) -- type check
local length = redis.call('LPUSH', audit_key, entry)
redis.call('LTRIM', audit_key, 0, max_count - 1)
return math.min(length, max_count)
