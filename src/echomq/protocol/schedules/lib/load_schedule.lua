-- load_schedule reads and validates the hash (record) of a periodic schedule, for the scripts that list due schedules,
-- fire, run or resume one. Returns nil if the hash is missing, or nil and an error message if it is corrupt.
--
-- The result has the stored fields as strings, the hash's `key`, and these numbers:
--
--   every, phase     the interval in ms and the time of any one run; nil for a cron schedule
--   cap              the attempt limit of the jobs, if there is one
--   grace            how late a run may be, if `missed` is `skip`
--   max_catch_up     how many overdue runs to make up, if `missed` is `all`
--   fires, dropped   how many runs have created a job, and how many have not
--   rewound_tick     the last run before the server's clock went back, if it has
--
-- If the schedule's jobs are unique, the result also has their `unique_key`, `rule` and `period` (see parse_unique).
-- parse_field notes the first error in `record.corruption`. It is not a closure, because load_schedule runs in loops.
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
