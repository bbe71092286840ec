-- metrics: Read a lifetime counter.
--
-- Keys:
--   metrics  `metrics:completed` or `metrics:failed` (hash)
--   data     the counter's reserved time series (list)
-- Reply:
--   `[count, series length]`: a corrupt counter is reported as 0
--
-- The counter is the number of jobs that have ever completed or failed in this queue. The base protocol reserves the
-- list `data` for a time series, and the reply only has its length.
--@use parse_counter
--@use read_key

local count = read_key('HGET', metrics_key, 'count')
return { count and parse_counter(count) or 0, read_key('LLEN', data_key) }
