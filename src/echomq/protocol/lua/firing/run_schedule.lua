-- run_schedule: insert an occurrence of a schedule now, whatever its ticks are (ours, docs/wire.md).
--
-- keys   record    record of the schedule (hash)
--        job       row of the occurrence (hash)
--        pending   ready jobs of the flat set (zset)
--        base      the queue's base, itself no key
-- args   name
--        id     of the occurrence
--        tick   the instant that it stands for; empty or left out: now
-- reply  ["enqueued", tick as decimal text]   ["duplicate"]   ["gone"]   EMQKIND the id is no job's
--        WRONGTYPE the row is no hash, or a key of the lane is of another type
--
-- The next run stays as it is, and so does a pause.
--@use need
--@use whole
--@use now_ms
--@use instant
--@use look_schedule
--@use look_place
--@use admit
--@use put_occurrences
--@use close_lanes

local now = now_ms()
local at = tick and tick ~= '' and whole('tick', tick, 0) or now
local record = need(look_schedule(record_key))
local answer, fields = may_admit(job_key, id)
if type(answer) == 'table' then
  return answer
elseif not record then
  return { 'gone' }
elseif answer then
  return { 'duplicate' }
end
local lane = look_place(base_key, record.group)

put_occurrences(base_key, name, record, lane, nil, { { id = id, key = job_key, fields = fields, tick = at } }, now)
close_lanes(base_key)
return { 'enqueued', instant(at) }
