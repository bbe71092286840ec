-- serve_oldest adds the oldest jobs of a lane or the flat set to the plan and returns how many. It writes nothing.
-- Here "oldest" means first in the set, which is ordered by priority and then by id.
--
-- Cursor fields of `lane`:
--   size, depth   waiting jobs at the start of the script, and now
--   ids, width    the ids read so far, and how many to read next
--   oldest        1-based index of the oldest unconsumed id (see remove_consumed)
--   fresh_next    whether a fresh job must be served next
-- Fields of `plan`:
--   jobs          the jobs chosen so far
--   invalid       misplaced and corrupt jobs (see load_candidate)
--   reads         remaining budget of row reads
--   interleave    whether retries alternate with fresh jobs
--
-- It stops early at a retry that must yield to a fresh job, saving it as `lane.deferred`, and at `lane.run_start`.
-- serve_lane handles both cases.
--@use load_candidate
local function id_at(lane, i)
  local ids = lane.ids
  if not ids[i] then
    local found = redis.call('ZRANGE', lane.key, i - 1, i + lane.width - 2)
    lane.width = math.min(lane.width * 2, 500)
    if i == 1 then
      lane.ids = found
      return found[1]
    end
    for pos = 1, #found do
      ids[i + pos - 1] = found[pos]
    end
  end
  return ids[i]
end

local function serve_oldest(base, lane, max_count, plan)
  local jobs, invalid, interleave, group, name = plan.jobs, plan.invalid, plan.interleave, lane.group, lane.name
  local first, stop, fresh_next, served = lane.oldest, lane.run_start or lane.size + 1, lane.fresh_next, 0
  local last = first + plan.reads
  if last > stop then
    last = stop
  end
  local i, ids = first, lane.ids
  while served < max_count and i < last do
    local id = ids[i]
    if not id then
      id = id_at(lane, i)
      ids = lane.ids
    end
    local job, fresh = load_candidate(base, id, group, name, invalid)
    if job and not fresh and interleave and fresh_next then
      lane.deferred = job
      plan.reads = plan.reads - 1
      break
    end
    i = i + 1
    if job then
      served = served + 1
      jobs[#jobs + 1] = job
      fresh_next = not fresh
    end
  end
  lane.fresh_next, lane.oldest = fresh_next, i
  lane.depth, plan.reads = lane.depth - (i - first), plan.reads - (i - first)
  return served
end
