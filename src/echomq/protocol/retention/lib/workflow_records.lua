-- Workers keep the records of finished jobs within a memory budget, and this fragment measures workflows for it.
-- workflow_records returns the estimated bytes of a queue's workflows in one `state`, their number, and a function that
-- returns the bytes and the id of the workflow at a position from 0.
--
-- Callers that drop workflows pass a `class`, 'succeeded' or 'failed'. A workflow then has the size 0 unless it may be
-- dropped as one of that class. Otherwise the workflows that have to stay would get all the others dropped.
--@use try_read
--@use count_before
--@use estimate_total
--@use droppable_workflow

-- Estimate one workflow, which has `size` nodes. The first node's payload (`p0`) and result (`r0`) are taken as
-- typical.
local function workflow_bytes(base, id)
  local size, payload, result = unpack(try_read('HMGET', base .. 'workflow:' .. id, 'size', 'p0', 'r0') or {})
  return 1000 + (tonumber(size) or 0) * (400 + #(payload or '') + #(result or ''))
end

local function workflow_records(base, state, class)
  local index_key, first, count = base .. 'workflows', 0, 0
  if (try_read('ZCARD', index_key) or 0) > 0 then -- The members are `<state>:<id>`, and `;` follows `:`.
    first = count_before(index_key, '0', state .. ':')
    count = count_before(index_key, '0', state .. ';') - first
  end
  local function read_at(position)
    local member = redis.call('ZRANGE', index_key, first + position, first + position)[1]
    local id = string.match(member or '', ':(.*)$') or ''
    return (not class or droppable_workflow(base, id, class)) and workflow_bytes(base, id) or 0, id
  end
  return estimate_total(count, read_at), count, read_at
end
