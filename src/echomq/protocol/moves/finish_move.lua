-- finish_move: Delete the detached jobs that the target has accepted, and put the others back.
--
-- Keys:
--   moves  unfinished moves (zset)
--   base   the queue's key prefix
-- Args:
--   move_id  the name of the move
--   {id}     a job that the target has accepted
-- Reply:
--   `count`: the number of jobs deleted; 0 if the move had already finished
--
-- Watchers are notified that a job was removed, and then look for it in the queues of `moved_to`.
--@use erase_job
--@use load_move
--@use load_lane
--@use place_job
--@use flush_lanes

local call, base = redis.call, base_key
local _, jobs = load_move(base, move_id)
local is_accepted, count = {}, 0
for at = more_args_at, #ARGV do
  is_accepted[ARGV[at]] = true
end
for _, job in ipairs(jobs) do
  if not is_accepted[job.id] then
    check_sets(base)
    job.lane = job.state == 'pending' and job.group and or_raise(load_lane(base, job.group))
  end
end

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call('ZREM', moves_key, move_id)
call('DEL', base .. 'moves:' .. move_id)
for _, job in ipairs(jobs) do
  if not is_accepted[job.id] then
    call('HDEL', job.key, 'moving')
    call('DEL', job.key .. ':lock')
    place_job(base, job)
  else
    erase_job(base, job.id)
    count = count + 1
  end
end
flush_lanes(base)
return count
