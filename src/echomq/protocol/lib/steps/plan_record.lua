-- Prepare to store or replace a durable step or a signal in a job's row. `family` is 'step' or 'signal'. `record` has
-- `kind` and `value`, and may have `due`, `duration`, `place`, `max_bytes` and `at`, the time to record. A
-- replacement's duration runs from the first write.
--
-- The field `step:<name>` is `<number> <kind> <saved at> <due>[+<duration>] <value>`, and `steps` is `<count> <bytes>`.
--
-- Returns a function that writes it, and the record without its value. Returns nil if the family is full: it has 2000
-- records, or `max_bytes` of values. A value of up to 256 bytes still fits then, so a job can always wait or continue.
--@use now_ms
local function plan_record(job_key, family, name, record)
  local field, totals_field, value, now = family .. ':' .. name, family .. 's', record.value, record.at or now_ms()
  local previous, totals = unpack(redis.call('HMGET', job_key, field, totals_field))
  local count, bytes = string.match(totals or '', '^(%d+) (%d+)$')
  local number, kind, saved_at, earlier, value_at = string.match(previous or '', '^(%d+) (%l+) (%d+) %d+%+?(%d*) ()')
  count = (tonumber(count) or 0) + (number and 0 or 1)
  bytes = math.max((tonumber(bytes) or 0) - (number and #previous - value_at + 1 or 0), 0) + #value
  if count > 2000 or (bytes > (record.max_bytes or 1048576) and #value > 256) then
    return nil
  end
  if kind == record.kind and string.sub(previous, value_at) == value then
    saved_at = now -- A repeated request takes no time.
  end
  local duration = number and (tonumber(earlier) or 0) + now - saved_at or record.duration or 0
  local header = string.format(
    '%s %s %.0f %.0f%s ',
    number or count,
    record.kind,
    now,
    record.due or 0,
    duration > 0 and string.format('+%.0f', duration) or ''
  )
  return function()
    redis.call('HSET', job_key, field, header .. value, totals_field, string.format('%.0f %.0f', count, bytes))
    if (record.place or '') ~= '' then
      redis.call('HSET', job_key, 'place:' .. name, record.place)
    end
  end,
    header
end
