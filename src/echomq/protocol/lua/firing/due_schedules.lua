-- due_schedules: which schedules are due, with what decides about their ticks (ours, docs/wire.md).
--
-- keys   schedules   names of schedules by their next run (zset)
--        repeat      names of other speakers' repeatables by their next run (zset)
-- args   limit   how many at most, 1 to 1000
--        after_score   only those strictly after this place; empty or left out: from the longest due on
--        after_name
-- reply  ["due", now, next, [[name, score, every_ms, phase_ms, cron, zone, skipped, repeated, missed, grace_ms, most]...],
--        [broken names], repeats] next is the first score that is not among them, empty without one; all these numbers
--        are decimal text. repeats: how many repeatables are due; 1 when their key is of another type
--
-- A name without a record is dropped in the step that reads it, so that none which is registered again is swept away
-- (W35). A broken record is set aside, or it would be told for ever.
--@use bounded
--@use now_ms
--@use instant
--@use look_schedule
--@use in_chunks
--@use members_before

local TOLD = { 'every_ms', 'phase_ms', 'cron', 'zone', 'skipped', 'repeated', 'missed', 'grace_ms', 'most' }
local call = redis.call
local most = bounded('limit', limit, 100)
local now = now_ms()
local is_after = after_score and after_score ~= ''
local from = is_after and members_before(schedules_key, after_score, after_name, true) or 0
local found = call('ZRANGE', schedules_key, '-inf', now, 'BYSCORE', 'LIMIT', from, most, 'WITHSCORES')
local count = #found / 2
local after = call('ZRANGE', schedules_key, from + count, from + count, 'WITHSCORES')[2]

local due, broken, leaving = {}, {}, {}
for place = 1, count do
  local name = found[2 * place - 1]
  local record, trouble = look_schedule(schedules_key .. ':' .. name)
  if record then
    local told = { name, found[2 * place] }
    for _, field in ipairs(TOLD) do
      told[#told + 1] = record[field] or ''
    end
    due[#due + 1] = told
  else
    leaving[#leaving + 1] = name
    broken[#broken + 1] = trouble and name or nil
  end
end

-- ZREM comes first: it is allowed on a full server, and whatever follows a script's first write is as well.
if #leaving > 0 then
  in_chunks('ZREM', schedules_key, leaving)
end
for _, name in ipairs(broken) do
  call('ZADD', schedules_key, 'inf', name)
end
local repeats = redis.pcall('ZCOUNT', repeat_key, '-inf', now)
return { 'due', instant(now), after and after ~= 'inf' and after or '', due, broken, tonumber(repeats) or 1 }
