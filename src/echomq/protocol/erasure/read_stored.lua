-- read_stored: Read one page of a key that holds data of many jobs, exactly as it is stored.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   name   `history`, `workflow:<id>`, `tags:due`, `tags:done`, `outputs:sizes`, `notices:discards` or `flow:rejected`
--   start  the number of items to skip, or the cursor of `outputs:sizes`
-- Reply:
--   `[next, [[value, ...], ...]]`: pass `next` as `start` until it is 0
--
-- An operator's *erasure* removes every trace of some jobs, for example to delete personal data. The client uses this
-- script to search the keys that many jobs share. What an item holds depends on the key:
--
-- - `history`: `[number, ids, records]` for each batch of completed jobs.
-- - `workflow:<id>`: `[definition, status, job, outcome]` for each node of the workflow's graph.
-- - `tags:due` and `tags:done`: `[member]`, where the member is a job's tags and id. It is `[member, "exists"]` if the
--   job still has its hash, a result, output or a *tombstone*, which is the record of a cancelled job.
-- - `outputs:sizes`: `[id]` for each job that has output. The hash is scanned, so the size of a page varies.
-- - Any other key is a list, and has `[entry]` for each entry.
--
-- Lists and sorted sets lose entries at their start, which would make a reader skip items. They are therefore read from
-- their end, and an item can appear twice. A page has up to 250 items, and ends early after 4 MiB.
--@use parse_int
--@use parse_batch
--@use read_key

local PAGE_SIZE = 250
local MAX_PAGE_BYTES = 4194304
local key, first = base_key .. name, parse_int('start', start, 0)

-- Return a function that gives the item at an offset within the page, or nil after the last item.
local function read_from_end(command, to_item)
  local entries = read_key(command, key, -first - PAGE_SIZE, -first - 1)
  return function(offset)
    local entry = entries[#entries - offset]
    return entry and to_item(entry)
  end
end

-- An entry of `history` has the batch's number and job ids. The records are in the key `history:<number>`.
local function to_batch(entry)
  local number, _, _, _, _, ids_at = parse_batch(entry)
  if not number then
    return { '0', '', '' }
  end
  return { number, string.sub(entry, ids_at), read_key('GET', key .. ':' .. number) or '' }
end

local function to_tagged_job(member)
  local id = string.match(member, '^.* (.*)$') or member
  local job_key, tombstone_key = base_key .. 'job:' .. id, base_key .. 'cancelled:' .. id
  local traces = redis.call('EXISTS', job_key, job_key .. ':result', job_key .. ':output', tombstone_key)
  return traces > 0 and { member, 'exists' } or { member }
end

local function to_entry(entry)
  return { entry }
end

-- The fields of a node are a letter and the node's index: definition, status, payload with job settings, and result.
local function read_node(offset)
  local i = first + offset
  local definition, status, job, outcome = unpack(read_key('HMGET', key, 'd' .. i, 's' .. i, 'p' .. i, 'r' .. i))
  return definition and { definition, status or '', job or '', outcome or '' }
end

if name == 'outputs:sizes' then
  local page, items = read_key('HSCAN', key, start, 'COUNT', PAGE_SIZE), {}
  for i = 1, #page[2], 2 do
    if page[2][i] ~= 'total' then
      items[#items + 1] = { page[2][i] }
    end
  end
  return { tonumber(page[1]), items }
end

local read_item
if name == 'history' then
  read_item = read_from_end('LRANGE', to_batch)
elseif string.find(name, '^workflow:') then
  read_item = read_node
elseif string.find(name, '^tags:') then
  read_item = read_from_end('ZRANGE', to_tagged_job)
else
  read_item = read_from_end('LRANGE', to_entry)
end

local items, bytes = {}, 0
while #items < PAGE_SIZE and bytes < MAX_PAGE_BYTES do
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
