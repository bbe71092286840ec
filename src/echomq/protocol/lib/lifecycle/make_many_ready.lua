-- Like make_ready for jobs that have waited, with one ZADD per set. Each has `id`, `key`, `lane` and `priority`.
--@use parse_priority
--@use load_lane
--@use add_many_to_lane
--@use call_in_chunks
--@use changes
local function make_many_ready(base, jobs, ready_at)
  local flat, by_lane, priorities = {}, {}, {}
  for _, job in ipairs(jobs) do
    local priority = parse_priority(job.priority)
    if job.lane then
      local ids = by_lane[job.lane] or {}
      by_lane[job.lane], ids[#ids + 1], priorities[job.id] = ids, job.id, priority
    else
      flat[#flat + 1], flat[#flat + 2] = 0 - priority, job.id
    end
    redis.call('HSET', job.key, 'state', 'pending', 'ready_at', ready_at)
  end
  call_in_chunks('ZADD', base .. 'pending', flat)
  changes.flat = changes.flat + #flat / 2
  for _, lane in ipairs(loaded_lanes) do
    add_many_to_lane(lane, by_lane[lane] or {}, priorities)
  end
end
