-- read_move: Read the next unfinished move, in order to complete it.
--
-- Keys:
--   moves  unfinished moves (zset)
--   base   the queue's key prefix
-- Args:
--   after  move id from the previous reply, or empty
-- Reply:
--   `[move_id, target, [copy, ...]]`: the copies are those of `begin_move`
--   `[]`: there is no further move
--@use range_after
--@use load_move
--@use export_job

local move_id = redis.call('ZRANGE', moves_key, range_after(after), '+', 'BYLEX', 'LIMIT', 0, 1)[1]
if not move_id then
  return {}
end
local target, jobs = load_move(base_key, move_id)
for i, job in ipairs(jobs) do
  jobs[i] = export_job(job.key, job.id, job.state, job.due)
end
return { move_id, target or '', jobs }
