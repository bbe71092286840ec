-- read_audit: Read a range of the audit log.
--
-- Keys:
--   audit  entries, newest first (list)
-- Args:
--   start  index of the first entry, starting at 0
--   count  maximum entries, 1 to 1000
-- Reply:
--   `["audit", total, [entry, ...]]`: `total` is the length of the log
--@use parse_limit
--@use read_key

local first = parse_int('start', start, 0)
local max_count = parse_limit('count', count, 1000)
return { 'audit', read_key('LLEN', audit_key), read_key('LRANGE', audit_key, first, first + max_count - 1) }
