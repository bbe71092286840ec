-- Check whether any of up to 1000 running jobs holds a slot at a gate or has a unique key.
--
-- Deleting such a job does not stop its code, and would let the next job start beside it.
--@use read_fields
--@use try_read
local function excludes_others(base, ids)
  for _, id in ipairs(ids) do
    local job = read_fields(base .. 'job:' .. id, 'gate', 'unique')
    local is_admitted = job.gate and try_read('ZSCORE', base .. 'gate:holders:' .. job.gate, id) == '0'
    if is_admitted or job.unique then
      return true
    end
  end
  -- A row does not name the gate of an operator's rule.
  for task in string.gmatch(#ids > 0 and try_read('HGET', base .. 'meta', 'ruled_tasks') or '', '%S+') do
    for _, score in ipairs(try_read('ZMSCORE', base .. 'gate:holders:' .. task, unpack(ids)) or {}) do
      if score == '0' then
        return true
      end
    end
  end
  return false
end
