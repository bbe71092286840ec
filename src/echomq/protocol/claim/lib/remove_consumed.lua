-- Remove from a lane or the flat set the ids that a claim has chosen or found invalid.
--
-- They are up to two ranges of `lane.ids`: those before the index `oldest`, and those from `run_start` to `run - 1`,
-- which serve_lane let overtake retries. They are removed in chunks because unpack is limited to about 8000 values.
local function remove_consumed(lane)
  local from, stop, next_from = 1, lane.oldest - 1, lane.run_start
  for _ = 1, next_from and 2 or 1 do
    for first = from, stop, 500 do
      redis.call('ZREM', lane.key, unpack(lane.ids, first, math.min(first + 499, stop)))
    end
    from, stop = next_from, lane.run and lane.run - 1
  end
end
