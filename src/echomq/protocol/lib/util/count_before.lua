-- Count the members of a sorted set that sort before the position (score, member), for scripts that page through a set.
-- The member need not exist any more. With `inclusive`, the member itself counts too.
--
-- Thousands of members can share a score, so this uses binary search among the members with that score.
--@use byte_less
local function count_before(set_key, score, member, inclusive)
  local low = redis.call('ZCOUNT', set_key, '-inf', '(' .. score)
  local high = redis.call('ZCOUNT', set_key, '-inf', score)
  while low < high do
    local middle = math.floor((low + high) / 2)
    local found = redis.call('ZRANGE', set_key, middle, middle)[1]
    if byte_less(found, member) or (inclusive and found == member) then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end
