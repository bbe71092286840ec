-- sweep_unique: Delete one batch of unique keys that no job holds.
--
-- Keys:
--   unique        deduplication ids by the time of their next check (zset)
--   base          the queue's key prefix
-- Args:
--   recheck_ms    when to check a key again that is still held
--   limit         maximum keys to check, 1 to 1000
--   [checked_ms]  `now` from `check_clock`; the call does nothing if that is over 10 seconds ago
-- Reply:
--   `count`: keys checked; call again if it equals the limit
--
-- A unique job *holds* the key `de:<deduplication id>`, which names the job, to keep duplicates out. A completion does
-- not delete that key, so workers call this periodically. It only frees memory, since a key that no job holds never
-- blocks an enqueue.
--
-- The key of a dead debounced job stays. If an operator retries that job, the key shows `reprocess` that no newer job
-- has replaced it. `checked_ms` guards against deleting keys early after a jump of the server's clock.
--@use parse_int
--@use parse_limit
--@use is_check_outdated
--@use now_ms
--@use format_int
--@use call_in_chunks
--@use find_holder
--@use read_key

local call, now = redis.call, now_ms()
local next_check = format_int(now + parse_int('recheck_ms', recheck_ms, 1, 1e12))
if is_check_outdated(checked_ms, now) then
  return 0
end
local due = read_key('ZRANGE', unique_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, parse_limit('limit', limit, 100))

local function names_dead_debounced_job(did)
  local id = read_key('GET', base_key .. 'de:' .. did)
  local job = id and read_fields(base_key .. 'job:' .. id, 'state', 'unique_rule')
  return job and job.state == 'dead' and job.unique_rule == 'debounce'
end

local held, free = {}, {}
for _, did in ipairs(due) do
  if find_holder(base_key, did, 'finished') or names_dead_debounced_job(did) then
    held[#held + 1], held[#held + 2] = next_check, did
  else
    free[#free + 1] = did
  end
end

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
call_in_chunks('ZREM', unique_key, due)
for _, did in ipairs(free) do
  call('DEL', base_key .. 'de:' .. did, base_key .. 'de:' .. did .. ':period')
end
call_in_chunks('ZADD', unique_key, held)
return #due
