-- due_schedules: List the schedules that are due, most overdue first.
--
-- Keys:
--   schedules      schedule names by next run (zset)
--   repeat         repeatable job names by next run (zset)
-- Args:
--   limit          maximum entries, 1 to 1000
--   [after_score]  score to continue after, or empty
--   [after_name]   name to continue after, or empty
-- Reply:
--   `["due", now, next, [schedule, ...], [corrupt names], repeats]`: times are strings
--
-- Workers call this to find the periodic jobs to enqueue, and pass each returned schedule to `fire_schedule`. A
-- schedule is `[name, score, every_ms, phase_ms, cron, zone, skipped, repeated, missed, grace_ms, most]`, where the
-- score is its next run and missing fields are empty strings. `register_schedule` describes the fields.
--
-- `next` is the first score that was not returned, or empty. `repeats` is the number of due *repeatable jobs*, a
-- simpler kind of schedule that other clients register and `fire_repeats` enqueues.
--
-- A schedule's settings are in a hash, its *record*. A name without a record is removed here, atomically, so that a
-- concurrent registration is never lost. A corrupt record gets the score `inf`, so that it is reported only once.
--@use parse_limit
--@use now_ms
--@use format_int
--@use load_schedule
--@use count_before
--@use open_unfired
--@use read_key
--@use unlist_schedule

local REPLY_FIELDS = { 'every_ms', 'phase_ms', 'cron', 'zone', 'skipped', 'repeated', 'missed', 'grace_ms', 'most' }
local call = redis.call
local max_count = parse_limit('limit', limit, 100)
local now = now_ms()
local has_cursor = after_score and after_score ~= ''
local from = has_cursor and count_before(schedules_key, after_score, after_name, true) or 0
local found = read_key('ZRANGE', schedules_key, '-inf', now, 'BYSCORE', 'LIMIT', from, max_count, 'WITHSCORES')
local count = #found / 2
local after = call('ZRANGE', schedules_key, from + count, from + count, 'WITHSCORES')[2]
local repeats = read_key('ZCOUNT', repeat_key, '-inf', now)

local due, corrupt, to_remove, due_at = {}, {}, {}, {}
for i = 1, count do
  local name = found[2 * i - 1]
  local record, corruption = load_schedule(schedules_key .. ':' .. name)
  if record then
    local entry = { name, found[2 * i] }
    for _, field in ipairs(REPLY_FIELDS) do
      entry[#entry + 1] = record[field] or ''
    end
    due[#due + 1] = entry
  else
    to_remove[#to_remove + 1], due_at[name] = name, found[2 * i]
    corrupt[#corrupt + 1] = corruption and name or nil
  end
end

-- A corrupt schedule no longer looks overdue, so list it in `schedules_unfired`, where the health check finds it.
local unfired = #corrupt > 0 and open_unfired(schedules_key)

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
for _, name in ipairs(to_remove) do
  unlist_schedule(schedules_key, name)
end
for _, name in ipairs(corrupt) do
  call('ZADD', schedules_key, 'inf', name)
  unfired.add(name, due_at[name])
end
local next_run = after ~= 'inf' and after or ''
return { 'due', format_int(now), next_run, due, corrupt, repeats }
