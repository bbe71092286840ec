-- Prepare to clear away the jobs that a claim found in a ready set but could not claim (see load_candidate).
--
-- Misplaced jobs move to their own ready set and corrupt jobs go to `dead`. Returns a table with the `dead` ids,
-- `has_misplaced`, and a function `commit` that performs the writes. Call that after the ids have left their set.
--@use now_ms
--@use bad_counter_message
--@use mark_corrupt
--@use load_lane
--@use load_destination
--@use make_ready
--@use read_key
local function plan_cleanup(base, plan)
  local dead = {}
  for _, job in ipairs(plan.invalid) do
    if not job.is_misplaced then
      dead[#dead + 1] = job.id
    elseif job.group then
      job.lane = load_lane(base, job.group, { groups = { job.group }, limits = plan.lane_limits })
    else
      load_destination(base, nil)
    end
  end
  if #dead > 0 then
    read_key('ZCARD', base .. 'dead') -- type check
  end

  local function commit()
    for _, job in ipairs(plan.invalid) do
      if job.is_misplaced then
        make_ready(base, job.id, job.key, job.group or nil, job.lane)
      else
        redis.call('ZADD', base .. 'dead', 0, job.id)
        if job.key then -- Otherwise its row is not a hash, and cannot be written.
          mark_corrupt(job.key, bad_counter_message(job.key, 'attempts'), now_ms())
        end
      end
    end
  end
  return { dead = dead, has_misplaced = #dead < #plan.invalid, commit = commit }
end
