-- register_schedule: declare a schedule, as often as one likes (ours, docs/wire.md).
--
-- keys   record      record of the schedule (hash)
--        schedules   names of schedules by their next run (zset)
--        wake        wake-ups for parked workers (list)
-- args   name
--        every_ms       the period; empty for a cron text
--        phase_ms       an instant that ticks lie whole periods from; empty: the one it has, or a period from now
--        cron           the text; empty for a period, as are those up to repeated
--        zone, skipped, repeated
--        template       payload of each occurrence
--        group          of each occurrence; empty: the flat set
--        max_attempts   of each occurrence; empty: none
--        missed         skip, once or all
--        grace_ms
--        most
--        overlap        allow or skip
--        source         which code declares it; empty: none does, somebody has registered it
--        after_ms       what the caller took for now; empty for a period
--        next_ms        the first tick of the cron text after after_ms; empty for a period
-- reply  ["created", "kept", "updated" or "retimed", next as decimal text; empty while paused]
--        ["now", now as decimal text] the two instants do not hold: compute them again after this one
--
-- What is declared anew unchanged keeps its next run, so that workers that start move nothing.
--@use counted
--@use now_ms
--@use whole
--@use first_tick
--@use holds_now
--@use instant
--@use wake_watcher

local DECLARED = { 'every_ms', 'phase_ms', 'cron', 'zone', 'skipped', 'repeated', 'template', 'group', 'max_attempts',
  'missed', 'grace_ms', 'most', 'overlap', 'source' }
local every = every_ms ~= '' and whole('every_ms', every_ms, 1, 1e12) or nil
local phase = phase_ms ~= '' and whole('phase_ms', phase_ms, 0, 99999999999999) or nil
if (every == nil) == (cron == '') then
  return redis.error_reply('ERR register_schedule takes every_ms or cron, and not both')
elseif (every and zone .. skipped .. repeated ~= '') or (not every and (phase or zone == '')) then
  return redis.error_reply('ERR a cron text has a zone and no phase, a period has no zone')
elseif (missed ~= 'skip' and missed ~= 'once' and missed ~= 'all') or (overlap ~= 'allow' and overlap ~= 'skip') then
  return redis.error_reply('ERR missed must be skip, once or all, and overlap allow or skip')
end
local given = {
  every_ms = every and instant(every) or '',
  phase_ms = phase and instant(phase) or '',
  cron = cron,
  zone = zone,
  skipped = skipped,
  repeated = repeated,
  template = template,
  group = group,
  max_attempts = max_attempts ~= '' and instant(whole('max_attempts', max_attempts, 1, 999999999999999)) or '',
  missed = missed,
  grace_ms = instant(whole('grace_ms', grace_ms, 0, 1e12)),
  most = instant(whole('most', most, 1, 1000)),
  overlap = overlap,
  source = source,
}
local now = now_ms()
local tick = holds_now(after_ms, next_ms, now)
local row = redis.call('HMGET', record_key, 'paused', unpack(DECLARED))
local score = redis.call('ZSCORE', schedules_key, name)
local lying = redis.call('LLEN', wake_key)

local is_paused, is_there, is_updated = row[1], row[1] or false, false
local stored = {}
for place, field in ipairs(DECLARED) do
  local text = row[place + 1]
  stored[field] = text or ''
  is_there = is_there or text
  is_updated = is_updated or (field == 'template' and not text)
end
local keeps_phase = every and given.every_ms == stored.every_ms and counted(stored.phase_ms)
if keeps_phase and not phase then
  given.phase_ms = stored.phase_ms
end
for _, field in ipairs(DECLARED) do
  is_updated = is_updated or given[field] ~= stored[field]
end

-- Whether the next run is to be computed, and what it is.
local stands = score and tonumber(score)
local anew = not (is_there and stands)
for place = 1, 6 do
  anew = anew or given[DECLARED[place]] ~= stored[DECLARED[place]]
end
if is_paused then
  tick = 'inf'
  anew = anew or stands ~= math.huge
elseif every then
  anew = anew or stands - now > every
  local from = counted(given.phase_ms)
  tick = from and first_tick(from, every, now) or now + every
else
  local is_known = anew or stands > now
  if is_known and not tick then
    return { 'now', instant(now) }
  end
  anew = anew or (is_known and stands ~= tick)
end
if every and given.phase_ms == '' then
  given.phase_ms = instant(is_paused and now + every or tick)
end
local next_run = not is_paused and instant(anew and tick or stands) or ''
if not anew and not is_updated then
  if source ~= '' then
    redis.call('HSET', record_key, 'declared_at', instant(now))
  end
  return { 'kept', next_run }
end

local fields, absent = {}, {}
for _, field in ipairs(DECLARED) do
  -- An empty template is one.
  if given[field] ~= '' or field == 'template' then
    fields[#fields + 1], fields[#fields + 2] = field, given[field]
  elseif stored[field] ~= '' then
    absent[#absent + 1] = field
  end
end
if source ~= '' then
  fields[#fields + 1], fields[#fields + 2] = 'declared_at', instant(now)
else
  absent[#absent + 1] = 'declared_at'
end
redis.call('HSET', record_key, unpack(fields))
if #absent > 0 then
  redis.call('HDEL', record_key, unpack(absent))
end
if anew then
  redis.call('ZADD', schedules_key, is_paused and 'inf' or next_run, name)
  if not is_paused then
    wake_watcher(schedules_key, wake_key, lying, name)
  end
end
return { not is_there and 'created' or anew and 'retimed' or 'updated', next_run }
