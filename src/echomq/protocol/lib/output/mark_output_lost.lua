-- Record that the output that a job has streamed was dropped to save memory, so that readers do not take it for empty.
--
-- A marker for each job would need memory too, so only the highest such id is kept. Ids sort by creation time. Every
-- finished job up to that id that has no output is reported as having lost it.
--@use read_fields
--@use byte_less
local function mark_output_lost(base, id)
  if byte_less(read_fields(base .. 'retention', 'lost_output').lost_output or '', id) then
    redis.pcall('HSET', base .. 'retention', 'lost_output', id)
  end
end
