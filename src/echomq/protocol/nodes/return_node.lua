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
-- A node id is the part of a job id that tells processes apart; see `lease_node`. Its high-water mark, the latest
-- timestamp that the holder may put in an id, is lowered to last_ms so that the next holder can mint from there. It is
-- never raised.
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
