-- load_parent reads and validates a flow parent before the first write. The result is cached for the script.
--
-- Returns nil if the parent's row is missing, partial or corrupt; such a row must not be written to. If the child
-- has a `parent_queue`, even this one, the parent is notified through the outbox and has only `id` and `queue`.
-- The second return value is an error message if a key to be written is corrupt.
--@use is_wrong_type
--@use parse_counter
--@use try_read
--@use load_lane
local parents, has_checked_outbox = {}, false

local function check_parent_keys(base, parent)
  local key = parent.key
  for _, suffix in ipairs({ ':processed', ':failed', ':unsuccessful' }) do
    local _, corruption = try_read('HLEN', key .. suffix)
    if corruption then
      return corruption
    end
  end
  local left, counter_err = try_read('GET', key .. ':dependencies')
  if left and not parse_counter(left) then
    return 'ERR ' .. key .. ':dependencies is not a valid integer'
  end
  local _, pending_err = try_read('ZCARD', base .. 'pending')
  local _, dead_err = try_read('ZCARD', base .. 'dead')
  local _, outbox_err = try_read('LLEN', base .. 'flow:outbox')
  return counter_err or pending_err or dead_err or outbox_err or (parent.lane and parent.lane.corruption)
end

local function load_parent(base, parent, queue)
  if queue then
    local _, corruption
    if not has_checked_outbox then
      _, corruption = try_read('LLEN', base .. 'flow:outbox')
      has_checked_outbox = not corruption
    end
    return { id = parent, queue = queue }, corruption
  end
  local found = parents[parent]
  if found == nil then
    local key = base .. 'job:' .. parent
    local row = redis.pcall('HMGET', key, 'attempts', 'group', 'parent', 'parent_queue', 'parent_policy')
    local corrupt = row.err and is_wrong_type(row)
    found = not corrupt and row[1] and {
      id = parent,
      key = key,
      group = row[2] or nil,
      lane = row[2] and load_lane(base, row[2]) or nil,
      parent = row[3],
      parent_queue = row[4],
      policy = row[5] == 'id' and 'id' or 'fp',
    } or false
    if found then
      found.corruption = check_parent_keys(base, found)
    end
    parents[parent] = found
  end
  return found or nil, found and found.corruption or nil
end
