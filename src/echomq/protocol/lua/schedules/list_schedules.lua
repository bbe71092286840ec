-- list_schedules: one page of the schedules with their records, or one of them (ours, docs/wire.md).
--
-- keys   schedules   names of schedules by their next run (zset)
-- args   limit         how many at most, 1 to 1000
--        after_score   score of the last one of the page before, as it was told; empty for the first page
--        after_name
--        name          empty or left out: a page; else this one alone, whatever the others say
-- reply  ["schedules", now as decimal text, more: 1 or 0, [[name, score as decimal text, [field, value...]]...]]
--
-- A page ends early when a megabyte of templates is told. A record that is none, or no hash, has no fields.
--@use bounded
--@use now_ms
--@use instant
--@use probe
--@use schedule_fields
--@use members_before

local call = redis.call
local most = bounded('limit', limit, 100)

-- Returns the fields that are there, and the length of the template.
local function record_of(which)
  local row, fields, length = probe('HMGET', schedules_key .. ':' .. which, unpack(schedule_fields)), {}, 0
  for place = 1, #schedule_fields do
    local field, text = schedule_fields[place], row and row[place]
    if text then
      fields[#fields + 1], fields[#fields + 2] = field, text
      length = field == 'template' and #text or length
    end
  end
  return fields, length
end

if name and name ~= '' then
  local score, fields = call('ZSCORE', schedules_key, name), record_of(name)
  local is_known = #fields > 0 or call('EXISTS', schedules_key .. ':' .. name) == 1
  return { 'schedules', instant(now_ms()), 0, is_known and { { name, score or 'inf', fields } } or {} }
end

local from = after_score ~= '' and members_before(schedules_key, after_score, after_name, true) or 0
local found = call('ZRANGE', schedules_key, from, from + most - 1, 'WITHSCORES')
local page, bytes, count = {}, 0, #found / 2
for place = 1, count do
  local fields, length = record_of(found[2 * place - 1])
  if place > 1 and bytes + length > 1048576 then
    break
  end
  page[place], bytes = { found[2 * place - 1], found[2 * place], fields }, bytes + length
end
local more = from + #page < call('ZCARD', schedules_key)
return { 'schedules', instant(now_ms()), more and 1 or 0, page }
