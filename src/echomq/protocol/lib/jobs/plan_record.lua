-- Prepare to add a record to a job's journal, or to replace one. `family` is 'step' or 'signal'.
--
-- Returns a function that writes it, and the record without its value. Returns nil if the family is full: it has 2000
-- records, or 1 MiB of values. A value of up to 256 bytes still fits then, so that a job can always wait or continue.
--@use now_ms
local function plan_record(job_key, family, name, kind, due, value)
  local field, totals_field = family .. ':' .. name, family .. 's'
  local previous, totals = unpack(redis.call('HMGET', job_key, field, totals_field))
  local count, bytes = string.match(totals or '', '^(%d+) (%d+)$')
  local number, value_at = string.match(previous or '', '^(%d+) %l+ %d+ %d+ ()')
  count = (tonumber(count) or 0) + (number and 0 or 1)
  bytes = math.max((tonumber(bytes) or 0) - (number and #previous - value_at + 1 or 0), 0) + #value
  if count > 2000 or (bytes > 1048576 and #value > 256) then
    return nil
  end
  local header = string.format('%s %s %.0f %.0f ', number or count, kind, now_ms(), due)
  return function()
    redis.call('HSET', job_key, field, header .. value, totals_field, string.format('%.0f %.0f', count, bytes))
  end, header
end
