-- Run a read command like `redis.call`, but name the key in the error if the key has the wrong type. The server's own
-- error does not name it.
--
-- A script cannot roll back, so it has to find corrupt keys before it changes anything. Use this function for the first
-- read of each key, before the script's first write.
--
-- Despite the name, a script may also run its very first write through this function. If that write fails, nothing has
-- changed yet, so the key needs no separate type check.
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
