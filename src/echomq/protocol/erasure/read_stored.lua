-- read_stored: Read one page of a key that holds data of many jobs, exactly as it is stored.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   name   `history`, `workflow:<id>`, `tags:due`, `tags:done`, `notices:discards` or `flow:rejected`
--   start  the number of items to skip
-- Reply:
--   `[next, [[value, ...], ...]]`: pass `next` as `start` until it is 0
--
-- An item of the history is `[number, ids, records]`, and one of a workflow is `[definition, status, job, outcome]`.
-- A member of the tag index is followed by `exists` if its job has a row, a tombstone, a result or output.
-- Any other has one value. Lists and sets are read from their end, because they lose entries at their start: an item
-- can therefore appear twice. A page has up to 250 items, and ends early after 4 MiB.
--@use parse_int
--@use parse_batch
--@use read_key

local PAGE_SIZE = 250
local call, key, first = redis.call, base_key .. name, parse_int('start', start, 0)
local is_workflow, entries = string.sub(name, 1, 9) == 'workflow:', nil
local is_tags = string.sub(name, 1, 5) == 'tags:'
if is_tags then
  entries = read_key('ZRANGE', key, -first - PAGE_SIZE, -first - 1)
elseif not is_workflow then
  entries = read_key('LRANGE', key, -first - PAGE_SIZE, -first - 1)
end

local function read_item(offset)
  if is_workflow then
    local i = first + offset
    -- The fields of a node are a letter and its index: definition, status, payload with job settings, and result.
    local definition, status, spec, outcome = unpack(read_key('HMGET', key, 'd' .. i, 's' .. i, 'p' .. i, 'r' .. i))
    return definition and { definition, status or '', spec or '', outcome or '' }
  end
  local entry = entries[#entries - offset]
  if entry and is_tags then
    local id = string.match(entry, '^.* (.*)$') or entry
    local job_key = base_key .. 'job:' .. id
    local traces = call('EXISTS', job_key, job_key .. ':result', job_key .. ':output', base_key .. 'cancelled:' .. id)
    return traces > 0 and { entry, 'exists' } or { entry }
  elseif not entry or name ~= 'history' then
    return entry and { entry }
  end
  local number, _, _, _, _, ids_at = parse_batch(entry)
  return number and { number, string.sub(entry, ids_at), read_key('GET', key .. ':' .. number) or '' }
    or { '0', '', '' }
end

local items, bytes = {}, 0
while #items < PAGE_SIZE and bytes < 4194304 do
  local item = read_item(#items)
  if not item then
    return { 0, items }
  end
  items[#items + 1] = item
  for _, value in ipairs(item) do
    bytes = bytes + #value
  end
end
local next_start = first + #items
return { next_start, items }
