-- plan_uncontended is a shortcut for `take`, for the two cases in which nobody competes for the free slots: only the
-- flat set has jobs, or only lanes do and all their claimable jobs fit. No worker time has to be recorded then.
--
-- It returns a plan (see take.lua). In any other case, and if it meets a retry or an inconsistency, it returns nil
-- without having written, and plan_claim chooses. Read that one for the rules.
--@use load_candidate
--@use read_key

-- Choose up to `capacity` of `ids`, the front of the flat set.
local function plan_flat_set(base, ids, capacity)
  local jobs, invalid, bytes = {}, {}, 0
  for i = 1, math.min(#ids, capacity) do
    local job, is_fresh, job_bytes = load_candidate(base, ids[i], false, '', invalid)
    if not is_fresh then
      return nil
    end
    jobs[i], bytes = job, bytes + job_bytes
    if bytes >= MAX_CLAIM_BYTES then
      break
    end
  end
  local function commit()
    redis.call('ZREM', base .. 'pending', unpack(ids, 1, #jobs))
  end
  return { jobs = jobs, has_backlog = #ids > #jobs, commit = #jobs > 0 and commit }
end

local function plan_uncontended(base, capacity, queue)
  if not queue.is_plain and redis.call('EXISTS', base .. 'share', base .. 'fresh_next') > 0 then
    return nil -- The choice depends on earlier calls.
  end
  -- Each range has one entry more than `capacity`, which shows whether any would be left.
  local groups = read_key('LRANGE', base .. 'ring', '0', capacity)
  if #groups == 0 then
    return plan_flat_set(base, read_key('ZRANGE', base .. 'pending', '0', capacity), capacity)
  elseif #groups <= capacity and read_key('ZCARD', base .. 'pending') == 0 then
    --@use plan_whole_ring
    return plan_whole_ring(base, groups, capacity, queue)
  end
  return nil
end
