-- Measure a queue's finished workflows for the memory budget. Returns their estimated bytes, their number, and a
-- function that returns the bytes and id at a position. The first node (`p0`, `r0`) is taken as typical of a workflow.
--@use try_read
--@use count_before
--@use estimate_total
local function workflow_records(base)
  local index_key = base .. 'workflows'
  -- The members begin with their state, of which `running` sorts last.
  local count = try_read('ZCARD', index_key) and count_before(index_key, '0', 'running:') or 0
  local function read_at(position)
    local id = string.match(redis.call('ZRANGE', index_key, position, position)[1] or '', ':(.*)$') or ''
    local key = base .. 'workflow:' .. id
    local size, payload, result = unpack(try_read('HMGET', key, 'size', 'p0', 'r0') or {})
    return 1000 + (tonumber(size) or 0) * (400 + #(payload or '') + #(result or '')), id
  end
  return estimate_total(count, read_at), count, read_at
end
