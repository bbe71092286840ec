-- waiting: Count the jobs waiting in one batch of registered lanes.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   after  lane name from the previous reply, or empty
--   limit  maximum lanes to examine, 1 to 1000
-- Reply:
--   `["waiting", count, next]`: pass `next` as `after` until it is empty
--
-- Corrupt keys count as empty.
--@use parse_limit
--@use try_read

local max_count = parse_limit('limit', limit, 1000)
local from = after == '' and '-' or '(' .. after
local groups = try_read('ZRANGE', base_key .. 'lanes', from, '+', 'BYLEX', 'LIMIT', 0, max_count) or {}
local jobs = 0
for i = 1, #groups do
  jobs = jobs + (try_read('ZCARD', base_key .. 'g:' .. groups[i] .. ':pending') or 0)
end
return { 'waiting', jobs, #groups == max_count and groups[max_count] or '' }
