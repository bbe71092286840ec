-- Read up to `count` members of a sorted set that follow the cursor (score, member), or its first ones if `score` is
-- empty. Returns `[[member, score], ...]` in the requested order.
--@use count_before
local function read_page(set_key, count, backwards, score, member)
  local from, stop = backwards and -count or 0, backwards and -1 or count - 1
  if score ~= '' then
    local before = count_before(set_key, score, member, not backwards)
    if backwards and before == 0 then
      return {}
    end
    from, stop = math.max(from + before, 0), stop + before
  end
  local flat = redis.call('ZRANGE', set_key, from, stop, 'WITHSCORES')
  local page, size = {}, #flat / 2
  for i = 1, size do
    local source = backwards and size + 1 - i or i
    page[i] = { flat[2 * source - 1], flat[2 * source] }
  end
  return page
end
