-- add_log: Append a line to a job's log and publish a `log` event.
--
-- Keys:
--   job      job row (hash)
--   logs     log lines, oldest first (list)
-- Args:
--   line     the line to append
--   keep     maximum lines to keep, or empty for all
--   [token]  fencing token; empty skips the check
-- Reply:
--   `count`: number of lines now stored
--   `-1`: the job does not exist
--   `EMQSTALE`: the caller does not hold the job
--   `WRONGTYPE`: the row is not a hash
--
-- The event omits lines longer than 4096 bytes. A failed publish is ignored.
--@use check_optional_token
--@use parse_int
--@use to_utf8

local rejection = check_optional_token(job_key, token)
if rejection then
  return rejection
end
local max_count
if keep ~= '' then
  max_count = parse_int('keep', keep, 1)
end
local base, id = string.match(job_key, '^(.*)job:(.*)$')
local event = { event = 'log', job = to_utf8(id), line = #line <= 4096 and to_utf8(line) or nil }
local message = cjson.encode(event)
local lines = redis.call('RPUSH', logs_key, line)
if max_count and max_count < lines then
  redis.call('LTRIM', logs_key, -max_count, -1)
  lines = max_count
end
redis.pcall('PUBLISH', base .. 'events', message)
return lines
