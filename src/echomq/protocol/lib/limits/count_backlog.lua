-- Count the queue's ready jobs, in lanes and in the flat set, with bounded work. See docs/protocol/backlog.md.
--
-- `total` in the `backlog` hash is the number of jobs admitted. Subtracting those that are active, scheduled, completed
-- or failed gives the backlog, so no other transition has to maintain a counter. Jobs that are removed, or that arrive
-- another way, cause drift. Each call therefore continues a pass over the lanes, and corrects `total` to agree with it.
--
-- Returns the backlog and a function that stores the count, given the number of jobs admitted. `wanted` is the number
-- of jobs that the caller is trying to add.
--@use read_fields
--@use parse_counter
--@use range_after
--@use call_in_chunks
--@use find_unindexed_lanes
--@use load_counter
--@use read_key
local function count_backlog(base, limit, wanted)
  local function size(suffix)
    return read_key('ZCARD', base .. suffix)
  end
  local function number(text)
    return text and parse_counter(text) or 0
  end
  -- `left` is the number of jobs that have left the backlog. The pass has reached the lane `cursor` and has `counted`
  -- so many jobs. `pass_total` and `pass_left` are the values of `total` and `left` when it began.
  local flat = size('pending')
  local left = size('active')
    + size('schedule')
    + load_counter(base .. 'metrics:completed', 'count')
    + load_counter(base .. 'metrics:failed', 'count')
  local stored = read_fields(base .. 'backlog', 'total', 'cursor', 'counted', 'pass_total', 'pass_left', 'search')
  local total, cursor = number(stored.total), stored.cursor or ''
  local counted, pass_total, pass_left = number(stored.counted), number(stored.pass_total), number(stored.pass_left)
  local backlog = total - left

  -- Read more lanes before a rejection, which drift must not cause for long.
  local budget = math.min(math.max(10 * wanted, backlog + wanted > limit and 50 or 10), 1000)
  if cursor == '' or size('lanes') <= budget then
    cursor, counted, pass_total, pass_left = '', flat, total, left
  end
  local groups = read_key('ZRANGE', base .. 'lanes', range_after(cursor), '+', 'BYLEX', 'LIMIT', 0, budget + 1)
  for i = 1, math.min(#groups, budget) do
    counted = counted + size('g:' .. groups[i] .. ':pending')
  end
  cursor = #groups > budget and groups[budget] or ''
  -- Lanes that base clients have filled join the registry now. An unfinished pass may still reach them there.
  local to_register, unindexed, search = find_unindexed_lanes(base, stored.search or nil, budget)
  counted = counted + (cursor == '' and unindexed or 0)

  -- Jobs have come and gone since the pass began, so it only gives bounds. They are equal if it took a single call.
  local departed = left - pass_left
  if cursor == '' then
    backlog = math.min(backlog, counted + math.max(total - pass_total, 0) + math.max(-departed, 0))
  end
  backlog = math.max(backlog, counted - math.max(departed, 0), flat)
  pass_total = pass_total + backlog + left - total -- A correction is not an arrival.
  return backlog,
    function(admitted)
      redis.call(
        'HSET',
        base .. 'backlog',
        'total',
        backlog + left + admitted,
        'cursor',
        cursor,
        'counted',
        counted,
        'pass_total',
        pass_total,
        'pass_left',
        pass_left
      )
      if search then
        redis.call('HSET', base .. 'backlog', 'search', search)
      elseif stored.search then
        redis.call('HDEL', base .. 'backlog', 'search')
      end
      call_in_chunks('ZADD', base .. 'lanes', to_register)
    end
end
