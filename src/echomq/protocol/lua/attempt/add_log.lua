-- add_log: append a line to a job's log (protocol 4.13), and tell whoever listens (ours).
--
-- keys   job    row of the job (hash)
--        logs   the lines, oldest first (list)
-- args   line
--        keep    how many lines to keep at most; empty: all
--        token   of the claim; empty or left out: whoever asks may (ours)
-- reply  how many lines are kept   -1 gone   EMQSTALE the token is not the current one
--        WRONGTYPE a key of another type
--
-- With a token a worker that lost its lease cannot write into the log of the next attempt (W37). The event has the line,
-- unless it is longer than 4096 bytes. It is made first; one that this user may not publish is lost.
--@use stale
--@use read_row
--@use token_refused
--@use whole
--@use as_utf8

local row, broken = read_row(job_key, 'attempts')
if broken then
  return broken
end
local attempts = row[1]
if not attempts then
  return -1
end
if token_refused(attempts, token) then
  return stale()
end
local most
if keep ~= '' then
  most = whole('keep', keep, 1)
end
local base, id = string.match(job_key, '^(.*)job:(.*)$')
local event = { event = 'log', job = as_utf8(id), line = #line <= 4096 and as_utf8(line) or nil }
local message = cjson.encode(event)
local lines = redis.call('RPUSH', logs_key, line)
if most and most < lines then
  redis.call('LTRIM', logs_key, -most, -1)
  lines = most
end
redis.pcall('PUBLISH', base .. 'events', message)
return lines
