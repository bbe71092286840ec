-- load_parent reads and validates a flow parent before the first write. The result is cached for the script.
--
-- Returns nil if the parent's row is missing, partial or corrupt; such a row must not be written to. If the child
-- has a `parent_queue`, even this one, the parent is notified through the flow outbox and has only `id` and `queue`.
-- The second return value is an error message if a key to be written is corrupt.
--@use read_fields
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
  return counter_err or pending_err or dead_err or outbox_err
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
    local job = read_fields(key, 'attempts', 'group')
    found = job.attempts
        and {
          id = parent,
          key = key,
          group = job.group or nil,
          lane = job.group and load_lane(base, job.group) or nil,
        }
      or false
    if found then
      load_wake_length(base)
      found.corruption = check_parent_keys(base, found)
    end
    parents[parent] = found
  end
  return found or nil, found and found.corruption or nil
end
