-- Record that a job's streamed output was dropped to save memory, so that readers do not take it for empty. A marker
-- per job would need memory too, so only the highest id is kept. Every finished job up to it that has no output counts
-- as having lost it.
--@use read_fields
--@use byte_less
local function mark_output_lost(base, id)
  if byte_less(read_fields(base .. 'retention', 'lost_output').lost_output or '', id) then
    redis.pcall('HSET', base .. 'retention', 'lost_output', id)
  end
end
