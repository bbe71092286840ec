-- return_node: Release a node id before its lease expires.
--
-- Keys:
--   nodes    node ids by lease expiry (zset)
--   owners   owner and high-water mark per node id (hash)
-- Args:
--   owner    unique name of the calling process
--   node     node id to release
--   last_ms  latest timestamp the caller minted
-- Reply:
--   `["returned"]`: released
--   `["not_held"]`: the caller is not the owner
--
-- Clients create (*mint*) their own job ids from a timestamp, a *node id* and a counter. Each process leases a node id
-- with `lease_node`, and calls this script when it shuts down.
--
-- The *high-water mark* is the latest timestamp that the holder may put in an id, and the next holder starts after it.
-- This script lowers the mark to `last_ms`, so that the next holder can use the timestamps that the caller did not. It
-- never raises the mark.
--@use parse_int
--@use now_ms
--@use read_key

local last = parse_int('last_ms', last_ms, 0)
node = string.format('%d', parse_int('node', node, 0, 1023))
local entry = read_key('HGET', owners_key, node)
if not entry or not read_key('ZSCORE', nodes_key, node) then
  return { 'not_held' }
end
local name, mark = string.match(entry, '^(.*) (%d+)$')
if name ~= owner then
  return { 'not_held' }
end
redis.call('ZADD', nodes_key, now_ms(), node)
redis.call('HSET', owners_key, node, owner .. ' ' .. string.format('%.0f', math.min(last, tonumber(mark))))
return { 'returned' }
