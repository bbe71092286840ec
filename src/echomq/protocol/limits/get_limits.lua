-- get_limits: Read the limits of the queue and of some lanes.
--
-- Keys:
--   meta     queue settings (hash)
--   base     the queue's key prefix
-- Args:
--   {group}  lane names, at most 1000
-- Reply:
--   `["limits", now, queue, [lane_concurrency, lane_rate, throttled, next], [lane, ...]]`: unset values are empty
--   `WRONGTYPE`: `meta` has the wrong type
--
-- The queue and each lane are `[concurrency, rate, paused_until, limited_until]`. A lane's limits are its own, without
-- the defaults. `throttled` is the size of that key and `next` its lowest finite score.
--@use parse_counter
--@use try_read
--@use now_ms
--@use load_throttle
--@use load_queue_throttle
--@use load_lane_limits
--@use or_raise
--@use read_fields

local base, now = base_key, now_ms()
if #ARGV > 1000 then
  return redis.error_reply('ERR at most 1000 lanes are allowed')
end

local function parse_concurrency(text)
  local count = text and parse_counter(text)
  return count and count >= 1 and count or ''
end

local function valid_rate(text)
  return load_throttle(base .. 'bucket', text, nil, now) and text or ''
end

local function describe(concurrency, rate, throttle)
  local paused_until, limited_until = throttle and throttle.paused_until, throttle and throttle.refill_at()
  return { parse_concurrency(concurrency), rate, paused_until or '', limited_until or '' }
end

local settings = or_raise(read_fields(meta_key, 'concurrency', 'rate', 'paused_until'))
local queue_throttle = load_queue_throttle(base, settings.rate, settings.paused_until, now)
local queue = describe(settings.concurrency, valid_rate(settings.rate), queue_throttle)
local limits, defaults, lanes = load_lane_limits(base, now), { '', '', 0, '' }, {}
if limits then
  local throttled_key = base .. 'throttled'
  local first = redis.call('ZRANGE', throttled_key, 0, '(1e15', 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')[2]
  local count = redis.call('ZCARD', throttled_key)
  defaults = { limits.concurrency or '', valid_rate(limits.rate), count, first and math.floor(first) or '' }
end
for i = more_args_at, #ARGV, more_args_width do
  local lane = { group = ARGV[i] }
  if limits then
    limits.apply(lane)
  end
  local rate = try_read('HGET', base .. 'grate', lane.group)
  local concurrency = try_read('HGET', base .. 'glimit', lane.group)
  lanes[i] = describe(concurrency, rate and (valid_rate(rate) == '' and 'unlimited' or rate) or '', lane.throttle)
end
return { 'limits', now, queue, defaults, lanes }
