-- A claim chooses all its jobs before it removes any. A *cursor* records how far it has got in a lane or the flat set.
-- Its indexes count from 1, in the order of the sorted set.
--
--   lane             the lane (see new_lane), whose `depth` falls with each id that the claim consumes
--   name             what the reply calls it, which is the empty string for the flat set
--   weight           its share of worker time, from 1 to 1000
--   size             the number of ids in the set before the claim
--   ids, page_size   the ids read so far by their index, and how many to read next
--   front            the index of the first id that has not been consumed
--   served           the number of jobs for which plan_shares has charged the lane
--   fresh_next       whether the last job was a retry, so that a fresh job must be next (see serve_lane)
--   was_fresh_next   the stored value of that
local function new_cursor(lane, weight, fresh_next)
  return {
    lane = lane,
    name = lane.group or '',
    weight = weight,
    size = lane.depth,
    ids = {},
    page_size = 1,
    front = 1,
    served = 0,
    fresh_next = fresh_next,
    was_fresh_next = fresh_next,
  }
end
