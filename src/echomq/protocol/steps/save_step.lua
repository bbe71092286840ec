-- save_step: Add a step to the job's journal, or replace one that has not finished.
--
-- Keys:
--   active     active jobs by lease deadline (zset)
--   job        job row (hash)
--   base       the queue's key prefix
-- Args:
--   id         job id
--   token      fencing token from the claim
--   name       step name
--   kind       the kind of record (see `steps/__init__.py`)
--   mode       `in` for a delay, `at` for a timestamp
--   value      the record's due time: a delay in ms, or Unix time in ms
--   data       the record's value, such as a result
--   duration   how long a new step has taken, in ms
--   progress   1 if the job has advanced, so that its earlier attempts stop counting against its limit
--   max_bytes  the limit for the values of all steps
--   [undo]     a change to the outstanding undos (`begin`, `undoable`, `irreversible`, `failed` or `undone`), or empty
--   [after]    `<kind> <name>` of the last step whose outcome this attempt has stored, or empty
--   [place]    the step's place (see `steps/__init__.py`), or empty if the task's own function has called it
--   [not_before]  the earliest time to record, as Unix time in ms. Ignored if it is over two seconds ahead.
-- Reply:
--   `["saved", record]`: the stored record, without its value
--   `["saved"]`: a checkpoint or a stage was stored
--   `["finished"]`: the step has a result, or its sleep or wait has ended, and such a record never changes
--   `["missing"]`: a failover has lost the record that `after` names, or the `begin` that `undo` follows
--   `["full"]`: the journal or the checkpoint would exceed its limit
--   `["stale"]`: the caller does not hold the job
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--
-- A worker calls this when a durable task makes a call such as `ctx.step` or `ctx.sleep`, so that a later attempt does
-- not repeat the call. The *journal* is the `step:<name>` fields of the job's row, each with the *record* of one step.
-- The kinds `checkpoint` and `stage` are not steps, and set the row's field of that name instead.
--
-- An *undo* reverses a step if the job fails for good, and the row lists the undos that would have to run. The script
-- works at maxmemory, because the step's side effect has already happened.
--@use load_step_writer
--@use due_time
--@use parse_int
--@use plan_record

local FINISHED = { result = true, slept = true, received = true }

-- Each helper validates and returns a function that writes, so nothing changes until every check has passed.
local begin_write, rejection = load_step_writer(base_key, active_key, id, token, after)
if not begin_write then
  return rejection
end
local step = {
  kind = kind,
  value = data,
  place = place,
  due = due_time(mode, value),
  duration = parse_int('duration', duration, 0),
  max_bytes = parse_int('max_bytes', max_bytes, 0),
}
-- Concurrent steps are replayed in the order of their times, so an outcome must not get the time of an earlier one.
if not_before then
  --@use now_ms
  local earliest, now = parse_int('not_before', not_before, 0), now_ms()
  step.at = earliest <= now + 2000 and math.max(earliest, now) or now
end
local write, record
if kind ~= 'checkpoint' and kind ~= 'stage' then
  local replaced_kind
  write, record, replaced_kind = plan_record(job_key, 'step', name, step)
  if FINISHED[replaced_kind] then
    return { 'finished' }
  end
elseif #data <= 98304 then -- Leaves room to encrypt the 64 KiB that clients allow.
  write = function()
    redis.call('HSET', job_key, kind, data)
  end
end
if not write then
  return { 'full' }
end
local write_undo
if record and undo and undo ~= '' then
  --@use plan_undo
  write_undo = plan_undo(job_key, name, record, undo)
  if not write_undo then
    return { 'missing' }
  end
end

begin_write(kind, progress == '1')
write()
-- Remember the duration behind the due time, so that `rewind_times` can correct the time if the clock goes back.
-- Concurrent steps can each be waiting, so keep the latest 1000 bytes, or about 50 delays.
if record and mode == 'in' and value ~= '0' then
  --@use format_delay
  local delays = format_delay(value, step.due) .. ',' .. (redis.call('HGET', job_key, 'delays') or '')
  redis.call('HSET', job_key, 'delays', string.match(string.sub(delays, 1, 1000), '^.*,'))
end
if write_undo then
  write_undo()
end
return { 'saved', record }
