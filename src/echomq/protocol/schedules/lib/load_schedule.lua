-- load_schedule reads and validates a schedule record. Returns nil if missing, or nil and an error message if corrupt.
--
-- The result has the stored fields (see docs/protocol/schedules.md), the `key`, and the parsed numbers every, phase,
-- cap, grace, max_catch_up, fires and dropped. For unique jobs, it also has their `unique_key`, its `rule` and its
-- `period`. It runs in loops, so it avoids creating closures.
--@use parse_counter
--@use bad_counter_message
--@use schedule_fields
--@use parse_unique
--@use read_fields
local function parse_field(record, field, minimum, maximum, required)
  local text = record[field]
  if not text then
    record.corruption = record.corruption or (required and bad_counter_message(record.key, field)) or nil
    return nil
  end
  local value = parse_counter(text)
  if not value or value < minimum or value > maximum then
    record.corruption = record.corruption or bad_counter_message(record.key, field)
  end
  return value
end

local function load_schedule(record_key)
  local row, corruption = read_fields(record_key, 'rewound_tick', unpack(schedule_fields))
  if corruption then
    return nil, corruption
  end
  local record, exists = { key = record_key }, false
  for _, field in ipairs(schedule_fields) do
    local text = row[field]
    if text then
      record[field], exists = text, true
    end
  end
  if not exists then
    return nil
  end
  record.every = parse_field(record, 'every_ms', 1, 1e12)
  record.phase = parse_field(record, 'phase_ms', 0, 99999999999999, record.every_ms)
  record.cap = parse_field(record, 'max_attempts', 1, 999999999999999)
  record.grace = parse_field(record, 'grace_ms', 0, 1e12, true)
  record.max_catch_up = parse_field(record, 'most', 1, 1000, true)
  local missed, overlap = record.missed, record.overlap
  if (missed ~= 'skip' and missed ~= 'once' and missed ~= 'all') or (overlap ~= 'allow' and overlap ~= 'skip') then
    record.corruption = record.corruption or 'ERR the record ' .. record_key .. ' has an invalid policy'
  elseif not record.template or not (record.every_ms or (record.cron and record.zone)) then
    record.corruption = record.corruption or 'ERR the record ' .. record_key .. ' has no template or no trigger'
  end
  if record.unique then
    record.unique_key, record.rule, record.period = parse_unique(record.unique)
    if not record.unique_key then
      record.corruption = record.corruption or 'ERR the record ' .. record_key .. ' has an invalid unique key'
    end
  end
  if record.corruption then
    return nil, record.corruption
  end
  record.fires, record.dropped = parse_counter(record.fires or '') or 0, parse_counter(record.dropped or '') or 0
  record.rewound_tick = row.rewound_tick and parse_counter(row.rewound_tick)
  return record
end
