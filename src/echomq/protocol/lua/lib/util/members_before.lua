-- members_before(set_key, score, member, with_it): how many members of a zset stand before a place, a score and a member.
--
-- The member of the place itself counts when `with_it`; it may be gone by now. Thousands may share one score, so the
-- block of a score is found by counting, and the place within it by halving. Each probe reads one member.
--@use byte_less
local function members_before(set_key, score, member, with_it)
  local low = redis.call('ZCOUNT', set_key, '-inf', '(' .. score)
  local high = redis.call('ZCOUNT', set_key, '-inf', score)
  while low < high do
    local middle = math.floor((low + high) / 2)
    local found = redis.call('ZRANGE', set_key, middle, middle)[1]
    if byte_less(found, member) or (with_it and found == member) then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end
