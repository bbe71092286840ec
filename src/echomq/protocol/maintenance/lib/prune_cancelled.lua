-- A job that a worker has ended as cancelled is in `dead`, and also in the index `dead:cancelled`. Other client
-- implementations do not know that index, so they leave an outdated entry when they retry or delete such a job.
--
-- `purge` calls this to remove those entries. Each call checks one page of 100 ids. The current time picks the page, so
-- that repeated calls cover the index without a stored cursor.
--@use try_read
--@use read_fields
--@use now_ms
--@use is_cancelled_job
local function prune_cancelled(base)
  local key = base .. 'dead:cancelled'
  local pages = math.ceil((try_read('ZCARD', key) or 0) / 100)
  local first = pages > 0 and now_ms() % pages * 100
  for _, id in ipairs(first and redis.call('ZRANGE', key, first, first + 99) or {}) do
    if not is_cancelled_job(read_fields(base .. 'job:' .. id, 'state', 'attempts', 'cancelled')) then
      redis.call('ZREM', key, id)
    end
  end
end
