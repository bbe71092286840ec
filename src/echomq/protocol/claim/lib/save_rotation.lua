-- Save where a take stopped, so that the next one continues fairly. In the hash `rota`, `flat` is the number of lanes
-- ahead of the flat set, `turn` is a lane whose turn was cut short, and `left` is how many jobs that turn has left. The
-- set `fresh_next` has the lanes that last served a retry, and so owe a new job next.
--
-- `stored` holds the previous `rota` fields; only changes are written. A non-empty flat set keeps its position even
-- when the ring empties, so a new lane queues behind it. A queue that never used lanes has no `rota` hash.
--@use call_in_chunks
local function save_rotation(base, rotation, stored)
  local to_add, to_remove = {}, {}
  for i = 1, #rotation.visited do
    local lane = rotation.visited[i]
    local fresh_next = lane.fresh_next and lane.depth > 0
    if fresh_next ~= lane.was_fresh_next and not lane.corruption then
      local list = fresh_next and to_add or to_remove
      list[#list + 1] = lane.name
    end
  end
  call_in_chunks('SADD', base .. 'fresh_next', to_add)
  call_in_chunks('SREM', base .. 'fresh_next', to_remove)

  local has_position = rotation.flat.depth > 0 and (rotation.length > 0 or stored.flat)
  local values = {
    flat = has_position and string.format('%.0f', rotation.ahead),
    turn = rotation.unfinished,
    left = rotation.unfinished and string.format('%.0f', rotation.share),
  }
  for _, field in ipairs({ 'flat', 'turn', 'left' }) do
    if values[field] and values[field] ~= stored[field] then
      redis.call('HSET', base .. 'rota', field, values[field])
    elseif stored[field] and not values[field] then
      redis.call('HDEL', base .. 'rota', field)
    end
  end
end
