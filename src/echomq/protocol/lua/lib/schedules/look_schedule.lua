-- look_schedule(record_key): a schedule's record, judged before the first write (docs/wire.md, Schedules).
--
-- Returns a table, nil when there is none, or nil and an error text when it is broken. The table has the fields as they
-- stand there, under their names, and as numbers every, phase, cap, grace and max (of `most`), nil for those it has not;
-- fires and dropped, which are 0 for what is no number; and its `key`. Batches look at many, so no function is made here.
--@use counted
--@use miscounted
--@use probe
--@use schedule_fields
local function number_of(found, field, least, most, is_needed)
  local text = found[field]
  if not text then
    found.trouble = found.trouble or (is_needed and miscounted(found.key, field)) or nil
    return nil
  end
  local value = counted(text)
  if not value or value < least or value > most then
    found.trouble = found.trouble or miscounted(found.key, field)
  end
  return value
end

local function look_schedule(record_key)
  local row, trouble = probe('HMGET', record_key, unpack(schedule_fields))
  if not row then
    return nil, trouble
  end
  local found, is_there = { key = record_key }, false
  for place = 1, #schedule_fields do
    local text = row[place]
    if text then
      found[schedule_fields[place]], is_there = text, true
    end
  end
  if not is_there then
    return nil
  end
  found.every = number_of(found, 'every_ms', 1, 1e12)
  found.phase = number_of(found, 'phase_ms', 0, 99999999999999, found.every_ms)
  found.cap = number_of(found, 'max_attempts', 1, 999999999999999)
  found.grace = number_of(found, 'grace_ms', 0, 1e12, true)
  found.max = number_of(found, 'most', 1, 1000, true)
  local missed, overlap = found.missed, found.overlap
  if (missed ~= 'skip' and missed ~= 'once' and missed ~= 'all') or (overlap ~= 'allow' and overlap ~= 'skip') then
    found.trouble = found.trouble or 'ERR a field of ' .. record_key .. ' is none of its words'
  elseif not found.template or not (found.every_ms or (found.cron and found.zone)) then
    found.trouble = found.trouble or 'ERR the record ' .. record_key .. ' has no template, or no timing'
  end
  if found.trouble then
    return nil, found.trouble
  end
  found.fires, found.dropped = counted(found.fires or '') or 0, counted(found.dropped or '') or 0
  return found
end
