-- metrics: Read a lifetime counter.
--
-- Keys:
--   metrics  `metrics:completed` or `metrics:failed` (hash)
--   data     the counter's reserved time series (list)
-- Reply:
--   `[count, series length]`: a corrupt counter is reported as 0
--@use parse_counter

local count = redis.call('HGET', metrics_key, 'count')
return { count and parse_counter(count) or 0, redis.call('LLEN', data_key) }
