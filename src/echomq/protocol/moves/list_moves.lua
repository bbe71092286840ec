-- list_moves: List up to 100 jobs whose move has begun but not finished.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   after  the last id of the previous reply, or empty
-- Reply:
--   `[id, ...]`: in ascending order; empty at the end
--
-- Moving a job to another queue takes three calls, and the client can die in between. `begin_move` therefore adds the
-- job to the sorted set `moves`, and `finish_move` removes it. Workers call this periodically to finish interrupted
-- moves.
--
-- A client that does not know about moves can delete such a job and leave its entry in `moves`. This script removes
-- that entry, and lists the job one last time.
--@use read_key

local moves_key = base_key .. 'moves'
local ids = read_key('ZRANGE', moves_key, '(' .. after, '+', 'BYLEX', 'LIMIT', 0, 100)
for _, id in ipairs(ids) do
  if redis.pcall('HEXISTS', base_key .. 'job:' .. id, 'moved_to') == 0 then
    redis.call('ZREM', moves_key, id)
  end
end
return ids
