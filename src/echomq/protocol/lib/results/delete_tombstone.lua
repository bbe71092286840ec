-- Delete a job's *tombstone*, and return whether it had one. A job that is cancelled while it waits is deleted, and
-- leaves the small hash `cancelled:<id>` so that clients can see what became of it. The sorted set `cancelled` lists
-- those ids.
local function delete_tombstone(base, id)
  redis.pcall('ZREM', base .. 'cancelled', id)
  return redis.call('DEL', base .. 'cancelled:' .. id) == 1
end
