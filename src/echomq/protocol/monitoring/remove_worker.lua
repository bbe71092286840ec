-- remove_worker: Remove a worker from the registry.
--
-- Keys:
--   workers  worker ids by expiry (zset)
--   worker   the worker's report (string)
-- Args:
--   id       worker id
-- Reply:
--   `1`: removed
--   `0`: it was not registered
--
-- A worker calls this when it stops, so that tools do not list it as live until its last status report expires.
--@use read_key

read_key('GET', worker_key) -- type check
read_key('ZCARD', workers_key) -- type check
local removed = redis.call('ZREM', workers_key, id)
redis.call('DEL', worker_key)
return removed
