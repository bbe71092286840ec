-- Run a read command. If the key has the wrong type, fail the call with an error that names the key, which the server's
-- own error does not. A script cannot roll back, so use this for the first read of a key, and before the first write.
--
-- Despite the name, a script may also run its very first write through this. If that fails, nothing has changed yet,
-- so the key needs no separate type check.
local function read_key(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) == 'table' and reply.err then
    if string.sub(reply.err, 1, 9) == 'WRONGTYPE' then
      reply.err = 'WRONGTYPE the key ' .. key .. ' holds a value of another type'
    end
    error(reply)
  end
  return reply
end
