-- metrics: Read a lifetime counter.
--
-- Keys:
--   metrics  `metrics:completed` or `metrics:failed` (hash)
--   data     the counter's reserved time series (list)
-- Reply:
--   `[count, series length]`: a corrupt counter is reported as 0
--@use parse_counter
--@use read_key

local count = read_key('HGET', metrics_key, 'count')
return { count and parse_counter(count) or 0, read_key('LLEN', data_key) }
