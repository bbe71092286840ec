-- Return the bytes of a job's output, how long it outlives the job, and the bytes of all output of the queue.
--@use read_fields
local function read_output_size(base, id)
  local fields = read_fields(base .. 'outputs:sizes', id, 'total')
  local bytes, keep_ms = string.match(fields[id] or '', '^(%d+) (%d+)$')
  return tonumber(bytes or 0), tonumber(keep_ms or 0), tonumber(string.match(fields.total or '', '^%d+$') or 0)
end
