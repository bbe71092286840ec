-- report_worker: Store a worker's periodic status report, which keeps it in the list of live workers.
--
-- Keys:
--   workers      worker ids by expiry (zset)
--   worker       the worker's report (string)
--   tasks        the worker's task list, which workers with the same tasks share (string)
-- Args:
--   id           worker id
--   report       opaque bytes
--   ttl_ms       how long the report is valid, at most an hour
--   [task_list]  opaque bytes, or empty to keep the stored list
-- Reply:
--   `1`: stored
--   `0`: stored, but the task list is missing; call again with it
--
-- A worker's first report drops up to 100 expired ones. Beyond 10000 workers, those that expire first are dropped.
--@use parse_int
--@use now_ms
--@use format_int
--@use trim_lowest
--@use read_key

local call, hour = redis.call, '3600000'
local ttl = parse_int('ttl_ms', ttl_ms, 1, 3600000)
local now = now_ms()
local has_task_list = task_list and task_list ~= ''
read_key('GET', worker_key) -- type check
if has_task_list then
  read_key('GET', tasks_key) -- type check
end

-- ZREM fails if `workers` has the wrong type, so it is the last type check. It is also the first write. At maxmemory,
-- the server allows a deletion, and then allows every later write of the script.
local is_new = call('ZREM', workers_key, id) == 0
call('ZADD', workers_key, now + ttl, id)
if is_new then
  local expired = call('ZRANGE', workers_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)
  if #expired > 0 then
    call('ZREM', workers_key, unpack(expired))
  end
  trim_lowest(workers_key, 10000)
end
call('SET', worker_key, report, 'PX', format_int(ttl))
call('PEXPIRE', workers_key, hour)
if has_task_list then
  call('SET', tasks_key, task_list)
end
-- PEXPIRE returns 0 if the task list does not exist, which asks the worker to send the list.
return call('PEXPIRE', tasks_key, hour)
