-- hand_over_schedule: Delete a schedule that the code now declares elsewhere, and return its state.
--
-- Keys:
--   record     schedule record (hash)
--   schedules  schedule names by next run (zset)
--   handover   `<epoch> <state>` of the last handover (string)
-- Args:
--   name       schedule name
--   epoch      from `declare`; it is higher for each newer definition of the schedule
-- Reply:
--   `state`: for `register_schedule`, or empty if there is nothing to hand over
--
-- When a deploy moves a schedule, for example to another queue, a worker calls this at the old location and passes the
-- reply to `register_schedule` at the new one. The state includes the next run, so each run happens at exactly one of
-- the two locations.
--
-- The key `handover` is kept for ten minutes. A repeated call gets its reply from that key, and `register_schedule`
-- reads it to stop workers with older code from registering the schedule here again.
--
-- A schedule is not deleted if it was registered at run time instead of from a worker's code, or with this epoch or a
-- later one.
--@use parse_int
--@use parse_counter
--@use format_int
--@use handover_fields
--@use read_fields
--@use delete_at
--@use now_ms
--@use open_unfired
--@use read_key
--@use unlist_schedule

local call, new_epoch = redis.call, parse_int('epoch', epoch, 0)
local last_epoch, last_state = string.match(read_key('GET', handover_key) or '', '^(%d+) (.*)$')
local row, record_err = read_fields(record_key, 'source', 'epoch', unpack(handover_fields))
if record_err then
  return redis.error_reply(record_err)
end
local next_run = read_key('ZSCORE', schedules_key, name)
local unfired = open_unfired(schedules_key)
if tonumber(last_epoch or 0) > new_epoch or (parse_counter(row.epoch or '') or 0) >= new_epoch then
  return ''
end

-- DEL first: it is allowed at maxmemory, and so is every write after the first.
call('DEL', handover_key)
local is_retry = tonumber(last_epoch or 0) == new_epoch
local state = is_retry and last_state or ''
-- Only a schedule that is defined in code has a `source`.
if row.source then
  state = (next_run or '') .. '|'
  for _, field in ipairs(handover_fields) do
    state = state .. (row[field] or '') .. '|'
  end
  unlist_schedule(schedules_key, name)
  call('DEL', record_key)
  unfired.remove(name)
end
call('SET', handover_key, format_int(new_epoch) .. ' ' .. state)
delete_at(handover_key, now_ms() + 600000)
return state
