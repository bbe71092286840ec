-- Move the released lanes to the ring, pop the entries that the walk passed, and push the groups in `tail`.
--
-- A ring of one lane needs no rotation.
--@use call_in_chunks
local function rotate_ring(walk, tail)
  local ring_key, passed, released = walk.key, walk.passed, walk.released
  if #released > 0 then
    redis.call('ZREM', walk.base .. 'throttled', unpack(released))
    redis.call('RPUSH', ring_key, unpack(released))
  end
  if passed == 0 or (walk.stored + #released == 1 and #tail == 1) then
    return
  end
  redis.call('LPOP', ring_key, passed)
  call_in_chunks('RPUSH', ring_key, tail)
end
