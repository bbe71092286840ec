-- Prepare to store or replace a record in a job's hash. `family` is 'step' for a durable step, whose stored outcome
-- lets a later attempt skip the step, or 'signal' for a message that was sent to the job. This writes nothing, so that
-- the caller can finish validating first. `record` has:
--
--   kind, value   such as 'result' and the step's return value
--   due           optional: when a sleep, a wait or a backoff ends
--   duration      optional: how long the step took. For a replaced record, the time since the first write is used.
--   place         optional: where the task called the step, which only a rerun from a step needs
--   max_bytes     optional: the limit on the family's values, 1 MiB by default
--   at            optional: the time to record instead of now
--
-- The field `step:<name>` is `<number> <kind> <saved at> <due>[+<duration>] <value>`, and the field `steps` is
-- `<count> <bytes>` for the whole family. Signals use `signal:<name>` and `signals`. A replaced record keeps its
-- number.
--
-- Returns a function that writes the record, the record's text without its value, and the kind of the record that it
-- would replace. The first two are nil if the family would exceed 2000 records or `max_bytes`. A value of up to 256
-- bytes is exempt from `max_bytes`, so that a job can always wait or continue.
--@use format_int
--@use now_ms
local function plan_record(job_key, family, name, record)
  local field, totals_field, value, now = family .. ':' .. name, family .. 's', record.value, record.at or now_ms()
  local previous, totals = unpack(redis.call('HMGET', job_key, field, totals_field))
  local count, bytes = string.match(totals or '', '^(%d+) (%d+)$')
  local number, kind, saved_at, earlier, value_at = string.match(previous or '', '^(%d+) (%l+) (%d+) %d+%+?(%d*) ()')
  count = (tonumber(count) or 0) + (number and 0 or 1)
  bytes = math.max((tonumber(bytes) or 0) - (number and #previous - value_at + 1 or 0), 0) + #value
  if count > 2000 or (bytes > (record.max_bytes or 1048576) and #value > 256) then
    return nil, nil, kind
  end
  if kind == record.kind and string.sub(previous, value_at) == value then
    saved_at = now -- A repeated request takes no time.
  end
  local duration = number and (tonumber(earlier) or 0) + now - saved_at or record.duration or 0
  local due = format_int(record.due or 0) .. (duration > 0 and '+' .. format_int(duration) or '')
  local header = (number or format_int(count)) .. ' ' .. record.kind .. ' ' .. format_int(now) .. ' ' .. due .. ' '
  local function write()
    redis.call('HSET', job_key, field, header .. value, totals_field, format_int(count) .. ' ' .. format_int(bytes))
    if (record.place or '') ~= '' then
      redis.call('HSET', job_key, 'place:' .. name, record.place)
    end
  end
  return write, header, kind
end
