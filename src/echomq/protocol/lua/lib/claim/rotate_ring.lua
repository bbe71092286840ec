-- Pop the `passed` entries from the ring and push the groups in `tail`. A ring of one lane needs no write.
--@use call_in_chunks
local function rotate_ring(ring_key, length, passed, tail)
  if passed == 0 or (length == 1 and #tail == 1) then
    return
  end
  redis.call('LPOP', ring_key, passed)
  call_in_chunks('RPUSH', ring_key, tail)
end
