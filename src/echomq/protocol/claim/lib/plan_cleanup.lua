-- Prepare to clear away the jobs that a claim found in a ready set but could not claim (see load_candidate).
--
-- Misplaced jobs move to their own ready set and corrupt jobs go to `dead`. Returns the dead ids, the number of moved
-- jobs, and a function that performs the writes. Call that function after the ids have left their current set.
--@use now_ms
--@use bad_counter_message
--@use mark_corrupt
--@use load_lane
--@use load_destination
--@use make_ready
local function plan_cleanup(base, invalid)
  local dead, to_mark, misplaced = {}, {}, {}
  for i = 1, #invalid do
    local job = invalid[i]
    if job.is_misplaced and job.group then
      job.lane, job.corruption = load_lane(base, job.group)
    elseif job.is_misplaced then
      load_destination(base, nil)
    elseif job.key then
      job.corruption = bad_counter_message(job.key, 'attempts')
    end
    if job.is_misplaced and not job.corruption then
      misplaced[#misplaced + 1] = job
    else
      dead[#dead + 1] = job.id
      to_mark[#to_mark + 1] = job.corruption and job
    end
  end
  if #dead > 0 then
    redis.call('ZCARD', base .. 'dead') -- type check
  end
  return dead,
    #misplaced,
    function()
      for i = 1, #dead do
        redis.call('ZADD', base .. 'dead', 0, dead[i])
      end
      for i = 1, #to_mark do
        mark_corrupt(to_mark[i].key, to_mark[i].corruption, now_ms())
      end
      for i = 1, #misplaced do
        local job = misplaced[i]
        make_ready(base, job.id, job.key, job.group or nil, job.lane)
      end
    end
end
