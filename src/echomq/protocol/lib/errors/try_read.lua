-- Run a read command. Returns nil and an error message on WRONGTYPE, and re-raises any other error.
--
-- This is for a job's own keys, and for the exceptions in docs/protocol/jobs.md. Use read_key for any other key.
local function try_read(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) == 'table' and reply.err then
    if string.sub(reply.err, 1, 9) ~= 'WRONGTYPE' then
      error(reply)
    end
    return nil, 'WRONGTYPE the key ' .. key .. ' holds a value of another type'
  end
  return reply
end
