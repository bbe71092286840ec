-- Return the ranks of up to `count` members of a sorted set that follow the cursor (score, member) in either direction.
--
-- With an empty score, these are its first members, or its last ones by negative ranks. The range may be empty.
--@use count_before
local function find_page(set_key, count, backwards, score, member)
  local from, stop = backwards and -count or 0, backwards and -1 or count - 1
  if score == '' then
    return from, stop
  end
  local before = count_before(set_key, score, member, not backwards)
  if stop + before < 0 then
    return 1, 0
  end
  return math.max(from + before, 0), stop + before
end
