-- claim_many: Lease the first jobs in the flat set with a shared deadline.
--
-- Keys:
--   pending   ready jobs without a lane (zset)
--   active    active jobs by lease deadline (zset)
--   meta      queue settings (hash)
--   dead      dead jobs (zset)
--   base      the queue's key prefix
-- Args:
--   lease_ms  lease duration from now
--   size      maximum jobs, 1 to 1000
-- Reply:
--   `["claimed", remaining, [corrupt ids], [[id, payload, token], ...]]`: `remaining` is the new size of the flat set
--   `["empty", remaining, [corrupt ids], []]`: no job was claimed
--   `["paused"]`: the queue is paused
--
-- Honors the queue's limits and timed pause. Examines up to size + 100 ids, dropping ghosts, moving jobs that belong to
-- a lane there, and dead-lettering corrupt jobs.
--@use parse_int
--@use now_ms
--@use parse_limit
--@use parse_counter
--@use call_in_chunks
--@use load_candidate
--@use lease_jobs
--@use load_queue_throttle

local lease = parse_int('lease_ms', lease_ms, 1)
local max_count = parse_limit('size', size, 1)
local call, base = redis.call, base_key
local paused, max_active, rate, paused_until =
  unpack(call('HMGET', meta_key, 'paused', 'concurrency', 'rate', 'paused_until'))
if paused then
  return { 'paused' }
end
local running = call('ZCARD', active_key)
local concurrency, capacity = max_active and parse_counter(max_active), max_count
if concurrency and concurrency >= 1 then
  capacity = math.min(max_count, concurrency - running)
end
local throttle = load_queue_throttle(base, rate, paused_until)
if throttle then
  capacity = math.min(capacity, throttle.left)
end

local served, consumed, invalid = {}, {}, {}
local max_reads = capacity > 0 and max_count + 100 or 0
while #served < capacity and #consumed < max_reads do
  local from = #consumed
  local width = math.min(from == 0 and capacity or 100, max_reads - from)
  local heads = call('ZRANGE', pending_key, from, from + width - 1)
  for i = 1, #heads do
    local id = heads[i]
    consumed[from + i] = id
    served[#served + 1] = load_candidate(base, id, false, nil, invalid)
    if #served == capacity then
      break
    end
  end
  if #heads < width then
    break
  end
end

local corrupt, clean_up = {}, nil
if #invalid > 0 then
  --@use plan_cleanup
  --@use flush_lanes
  local dead, _, apply_cleanup = plan_cleanup(base, invalid)
  corrupt, clean_up = dead, function()
    apply_cleanup()
    flush_lanes(base)
  end
end

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call_in_chunks('ZREM', pending_key, consumed)
if #served > 0 then
  lease_jobs(base, active_key, served, now_ms() + lease)
end
if throttle then
  throttle.spend(#served)
  throttle.save()
end
if clean_up then
  clean_up()
end
return { #served > 0 and 'claimed' or 'empty', call('ZCARD', pending_key), corrupt, served }
