-- browse: one page of a set, in its order or against it (ours, docs/wire.md; pending newest first is protocol 4.11).
--
-- keys   set    pending, active, schedule, dead or a lane (zset)
-- args   limit          how many at most, 1 to 1000
--        newest_first   1: against the set's order; empty: in it
--        after_score    score of the last member of the page before, as it was told; empty for the first page
--        after_id
-- reply  [[id, score as decimal text]...] strictly after the place given
--
-- A place is a score and an id, so it holds when the member itself is gone by now.
--@use bounded
--@use members_before

local most = bounded('limit', limit, 100)
local backwards = newest_first == '1'

local from, upto
if backwards then
  local count = redis.call('ZCARD', set_key)
  if after_score ~= '' then
    count = members_before(set_key, after_score, after_id, false)
  end
  from, upto = math.max(count - most, 0), count - 1
else
  from = after_score ~= '' and members_before(set_key, after_score, after_id, true) or 0
  upto = from + most - 1
end
if upto < 0 then
  return {}
end

local flat = redis.call('ZRANGE', set_key, from, upto, 'WITHSCORES')
local page, pages = {}, #flat / 2
for place = 1, pages do
  local target = backwards and pages + 1 - place or place
  page[target] = { flat[2 * place - 1], flat[2 * place] }
end
return page
