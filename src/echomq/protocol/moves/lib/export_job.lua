-- Read what a move copies. Returns `[id, state, due, [field, value, ...], [line, ...], output]` and its size in bytes.
--
-- `output` is empty, or `[keep_ms, chunk id, chunk, ...]`. A log or an output of the wrong type counts as empty.
--@use try_read
--@use wait_gate
local NOT_COPIED = { state = true, moving = true, watchers = true, lock = true, gate = true }

local function export_job(job_key, id, state, due)
  local row, fields, size = redis.call('HGETALL', job_key), {}, 0
  for i = 1, #row, 2 do
    local name, value = row[i], row[i + 1]
    if not (NOT_COPIED[name] or (name == 'wait' and wait_gate({ wait = value }))) then
      fields[#fields + 1], fields[#fields + 2] = name, value
      size = size + #value
    end
  end
  local lines = try_read('LRANGE', job_key .. ':logs', -1000, -1) or {}
  for i = 1, #lines do
    size = size + #lines[i]
  end
  local entries, output = try_read('XRANGE', job_key .. ':output', '-', '+') or {}, {}
  for i, entry in ipairs(entries) do
    output[2 * i], output[2 * i + 1], size = entry[1], entry[2][2], size + 32 + #entry[2][2]
  end
  if #entries > 0 then
    --@use read_output_size
    --@use format_int
    output[1] = format_int((select(2, read_output_size(string.match(job_key, '^(.-}:)'), id))))
  end
  return { id, state, due, fields, lines, output }, size
end
