-- Workers keep the records of finished jobs within a memory budget. `measure_records` and `drop_failures` use this
-- fragment to estimate the bytes of dead jobs, which have failed for good and are listed in the sorted set `dead`.
-- dead_job_bytes measures one job, and dead_records extrapolates the queue's total from a sample.
--@use try_read
--@use hash_bytes
--@use estimate_total
local function dead_job_bytes(base, id)
  local key = base .. 'job:' .. id
  -- Besides the job's hash, assume 100 bytes for the entry in `dead` and for each log line.
  return 100 + hash_bytes(key) + 100 * (try_read('LLEN', key .. ':logs') or 0)
end

local function dead_records(base)
  return estimate_total(try_read('ZCARD', base .. 'dead') or 0, function(position)
    return dead_job_bytes(base, redis.call('ZRANGE', base .. 'dead', position, position)[1])
  end)
end
