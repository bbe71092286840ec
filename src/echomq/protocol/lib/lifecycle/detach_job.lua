-- Lock a job that has left its set for a move, and take it out of its gates. `job` has `id`, `key`, `due` and `wait`.
--
-- place_job puts it back into `state`.
--@use release_key_and_gates
--@use wait_gate
--@use set_wait
local function detach_job(base, job, move_id, state)
  release_key_and_gates(base, job.id)
  if wait_gate(job) then
    set_wait(job.key)
  end
  redis.call('HSET', job.key, 'state', 'moving', 'moving', move_id .. ' ' .. state .. ' ' .. job.due)
  redis.call('SET', job.key .. ':lock', move_id)
end
