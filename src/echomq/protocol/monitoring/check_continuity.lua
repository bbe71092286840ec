-- check_continuity: Find out whether the server has lost writes since the caller's previous call, and mark the loss.
--
-- Keys:
--   continuity  the times of the last 1,000 calls (zset)
--   marks       deploys and losses by time (zset)
-- Args:
--   seen        the time from the caller's previous reply, or 0
-- Reply:
--   `[seen, lost_from]`: `lost_from` is the time that the server went back to, 0 if it is empty, or -1 if nothing was lost
--
-- Workers call this periodically. Each call stores its time in `continuity`, and the worker passes that time to its
-- next call. If the time is missing by then, a restart or a failover has lost it, along with other writes.
--
-- The loss is added to `marks`, the timeline that operators see, as
-- `loss <time of the first call after the loss> <lost_from>`. That text is the same for every worker that notices the
-- loss, so the loss is listed once.
--@use parse_int
--@use now_ms
--@use format_int
--@use trim_lowest
--@use read_key

local MAX_CALLS = 1000

local own = parse_int('seen', seen, 0)
local now = math.max(now_ms(), own + 1) -- After a failover, the clock may be behind.
local lost_from = -1
if not read_key('ZSCORE', continuity_key, format_int(own)) and own > 0 then
  local before = redis.call('ZRANGE', continuity_key, format_int(own), 0, 'REV', 'BYSCORE', 'LIMIT', 0, 1)[1]
  -- If the set is full and has no earlier call, the caller's time may have been trimmed instead of lost.
  if before or redis.call('ZCARD', continuity_key) < MAX_CALLS then
    local after = redis.call('ZRANGE', continuity_key, format_int(own), '+inf', 'BYSCORE', 'LIMIT', 0, 1)[1]
      or format_int(now)
    lost_from = tonumber(before) or 0
    read_key('ZCARD', marks_key) -- type check
    redis.call('ZADD', marks_key, after, 'loss ' .. after .. ' ' .. format_int(lost_from))
    trim_lowest(marks_key, 200)
  end
end
redis.call('ZADD', continuity_key, format_int(now), format_int(now))
trim_lowest(continuity_key, MAX_CALLS)
return { now, lost_from }
