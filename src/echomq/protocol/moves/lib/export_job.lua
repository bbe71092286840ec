-- Read what a move copies. Returns `[id, state, due, [field, value, ...], [line, ...]]` and its size in bytes.
--
-- A log of the wrong type counts as empty.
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
  return { id, state, due, fields, lines }, size
end
