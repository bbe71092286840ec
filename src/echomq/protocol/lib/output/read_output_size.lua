-- Return three numbers about the output that a job has streamed: its bytes, for how many ms it is kept after the job is
-- gone, and the bytes of all output in the queue. Missing or malformed values are 0.
--
-- The hash `outputs:sizes` maps each job id to `<bytes> <keep_ms>`, and `total` to the sum.
--@use read_fields
local function read_output_size(base, id)
  local fields = read_fields(base .. 'outputs:sizes', id, 'total')
  local bytes, keep_ms = string.match(fields[id] or '', '^(%d+) (%d+)$')
  return tonumber(bytes or 0), tonumber(keep_ms or 0), tonumber(string.match(fields.total or '', '^%d+$') or 0)
end
