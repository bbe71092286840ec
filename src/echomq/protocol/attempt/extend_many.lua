-- extend_many: Renew up to 1000 leases with a shared deadline, each as in `extend`.
--
-- Keys:
--   active    active jobs by lease deadline (zset)
-- Args:
--   base      the queue's key prefix
--   lease_ms  lease duration from now
--   {id}      job id
--   {token}   fencing token from the claim
-- Reply:
--   `[id, ...]`: jobs that were not renewed because they are stale, missing, not active or corrupt
--
-- A worker's heartbeat calls this for the jobs that it holds, so that `reap` does not return them to the queue. A job
-- is *stale* if it has been claimed again, which changes its token. A job that is not renewed does not affect the
-- others.
--@use load_attempt
--@use parse_int
--@use now_ms
--@use call_in_chunks
--@use read_key

local call = redis.call
local lease = parse_int('lease_ms', lease_ms, 1)
local count = (#ARGV - more_args_at + 1) / more_args_width
if count > 1000 then
  return redis.error_reply('ERR extend_many takes at most 1000 jobs')
end
local deadline, row_prefix = now_ms() + lease, base .. 'job:'
local rejected, leases = {}, {}
for pos = more_args_at, #ARGV, 2 do
  local id, token = ARGV[pos], ARGV[pos + 1]
  if load_attempt(row_prefix .. id, token) and read_key('ZSCORE', active_key, id) then
    local used = #leases
    leases[used + 1], leases[used + 2] = deadline, id
  else
    rejected[#rejected + 1] = id
  end
end
if #leases > 0 then
  -- At maxmemory, the server rejects a script whose first write can add data, but allows every later write. Remove one
  -- id that is added again anyway, or every lease would expire on a full server.
  call('ZREM', active_key, leases[2])
  call_in_chunks('ZADD', active_key, leases)
end
return rejected
