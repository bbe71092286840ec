-- plan_flat does the work of plan_any_turns for a queue whose ring is empty. `ids` is the front of the flat set.
--
-- Returns nil if it finds a retry or an invalid job.
--@use load_candidate
local function plan_flat(base, pending_key, ids, capacity)
  local jobs, invalid = {}, {}
  for i = 1, math.min(#ids, capacity) do
    local job, fresh = load_candidate(base, ids[i], false, '', invalid)
    if not fresh then
      return nil
    end
    jobs[i] = job
  end
  return jobs, #ids > #jobs, jobs[1] and function()
    redis.call('ZREM', pending_key, unpack(ids, 1, #jobs))
    return #ids > #jobs
  end
end
