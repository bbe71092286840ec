-- A script that claims jobs can meet ids that it must not hand out, and collects them in `plan.invalid`. plan_cleanup
-- checks the keys that are needed to clear those jobs away, and writes nothing yet.
--
-- A *misplaced* job is in another ready set than its row's `group` names. It moves to that group's lane, or to
-- `pending` if it has no group. A *corrupt* job has an invalid `attempts`, or a row that is not a hash, and is
-- dead-lettered.
--
-- Returns a table with the `dead` ids, `has_misplaced`, and a function `commit` that performs the writes. Call `commit`
-- after the ids have left the set in which they were found.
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
