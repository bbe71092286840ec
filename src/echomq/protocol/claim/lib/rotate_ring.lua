-- Update the ring after a claim, given its iterator from walk_ring. Append the lanes that are no longer throttled, pop
-- those that the claim has passed, and append `tail`, the ones among them that get another turn.
--@use call_in_chunks
local function rotate_ring(walk, tail)
  local ring_key, passed, reopened = walk.key, walk.passed, walk.reopened
  if #reopened > 0 then
    redis.call('ZREM', walk.base .. 'throttled', unpack(reopened))
    redis.call('RPUSH', ring_key, unpack(reopened))
  end
  if passed > 0 then
    redis.call('LPOP', ring_key, passed)
    call_in_chunks('RPUSH', ring_key, tail)
  end
end
