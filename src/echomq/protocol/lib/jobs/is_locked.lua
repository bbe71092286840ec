-- Return whether a worker of another client implementation has locked a job that it is running. echomq never sets such
-- locks, but does not cancel, remove, erase or move a locked job.
--
-- A lock is either the key `job:<id>:lock` or the field `lock` of the job's hash, whose value the caller passes as
-- `mark`. The field normally has a TTL. Without a TTL (old server or crashed worker), the field only counts while the
-- callback `leased()` says that the job still has a lease.
local function is_locked(job_key, mark, leased)
  if redis.call('EXISTS', job_key .. ':lock') == 1 then
    return true
  end
  if not mark then
    return false
  end
  -- HPTTL fails on servers without field TTLs.
  local left = redis.pcall('HPTTL', job_key, 'FIELDS', 1, 'lock')
  if not left.err and left[1] and left[1] > 0 then
    return true
  end
  return leased()
end
