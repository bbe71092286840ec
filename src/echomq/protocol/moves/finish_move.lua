-- finish_move: Delete a job whose copy has been stored, and remember the copy for a day.
--
-- Keys:
--   job      job row (hash)
--   dead     dead jobs (zset)
--   base     the queue's key prefix
-- Args:
--   id       job id
--   copy_id  the copy that the target has accepted
-- Reply:
--   `1`: deleted
--   `0`: the move had already finished
--
-- This is the last step of moving a job to another queue. `begin_move` has made the original dead and set its field
-- `moved_to` to `<target> <copy id> <previous state> <previous score>`, and `accept_move` has stored the copy. That
-- value is kept in the key `moved_to:<id>`, so that a client with the old id can find the copy with `get_move`.
--@use delete_and_notify
--@use read_key

local moved_to, note_key = read_key('HGET', job_key, 'moved_to'), base_key .. 'moved_to:' .. id
if not moved_to or string.match(moved_to, ' (%S+)') ~= copy_id then
  return 0
end
read_key('GET', note_key) -- type check
read_key('ZCARD', dead_key) -- type check
read_key('ZCARD', base_key .. 'moves') -- type check

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', dead_key, id)
redis.call('ZREM', base_key .. 'moves', id)
redis.call('SET', note_key, moved_to, 'PX', 86400000)
delete_and_notify(base_key, id)
return 1
