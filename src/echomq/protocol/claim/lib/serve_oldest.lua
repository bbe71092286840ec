-- serve_oldest chooses the first jobs of a lane or the flat set for a claim, and returns how many. It writes nothing.
-- "Oldest" means first in the set, which is ordered by priority and then by id. A "fresh" job is one that is no retry.
--
-- Cursor fields of `lane`:
--   size, depth   waiting jobs at the start of the script, and now
--   ids, width    the ids read so far, and how many to read next
--   oldest        1-based index of the oldest unconsumed id (see remove_consumed)
--   fresh_next    whether a fresh job must be served next
-- Fields of `plan`:
--   jobs          the jobs chosen so far
--   invalid       misplaced and corrupt jobs (see load_candidate)
--   reads         remaining budget of row reads; the claim ends when it is 0
--   bytes         the size of the payloads read so far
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
    if i == 1 and not next(ids) then
      lane.ids = found
      return found[1]
    end
    for pos = 1, #found do
      ids[i + pos - 1] = found[pos]
    end
  end
  return ids[i]
end

local function add_to_plan(plan, job)
  plan.jobs[#plan.jobs + 1] = job
  if plan.bytes >= MAX_CLAIM_BYTES then
    plan.reads = 0
  end
end

local function serve_oldest(base, lane, max_count, plan)
  local served, stop = 0, lane.run_start or lane.size + 1
  while served < max_count and lane.oldest < stop and plan.reads > 0 do
    local job, fresh, job_bytes = load_candidate(base, id_at(lane, lane.oldest), lane.group, lane.name, plan.invalid)
    plan.reads, plan.bytes = plan.reads - 1, plan.bytes + job_bytes
    if job and not fresh and plan.interleave and lane.fresh_next then
      lane.deferred = job
      break
    end
    lane.oldest, lane.depth = lane.oldest + 1, lane.depth - 1
    if job then
      served, lane.fresh_next = served + 1, not fresh
      add_to_plan(plan, job)
    end
  end
  return served
end

-- Remove from a lane or the flat set the ids that a claim has chosen or found invalid.
--
-- They are up to two ranges of `lane.ids`: those before the index `oldest`, and those from `run_start` to `run - 1`,
-- which serve_lane let overtake retries. They are removed in chunks because unpack is limited to about 8000 values.
local function remove_consumed(lane)
  local from, stop, next_from = 1, lane.oldest - 1, lane.run_start
  for _ = 1, next_from and 2 or 1 do
    for first = from, stop, 500 do
      redis.call('ZREM', lane.key, unpack(lane.ids, first, math.min(first + 499, stop)))
    end
    from, stop = next_from, lane.run and lane.run - 1
  end
end
