-- Return the first and last rank of one page of a sorted set, to pass to ZRANGE. The page has up to `count` members
-- after the cursor (score, member), or before the cursor if `backwards` is true. The range may be empty.
--
-- An empty `score` asks for the first page. Going backwards, that is the end of the set, given as negative ranks.
--@use count_before
local function find_page(set_key, count, backwards, score, member)
  local from, stop = backwards and -count or 0, backwards and -1 or count - 1
  if score == '' then
    return from, stop
  end
  local before = count_before(set_key, score, member, not backwards)
  if stop + before < 0 then
    -- Nothing precedes the cursor. Return an empty range, because a negative rank would count from the end.
    return 1, 0
  end
  return math.max(from + before, 0), stop + before
end
