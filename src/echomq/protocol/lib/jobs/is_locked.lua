-- Check whether another client implementation has locked the job.
--
-- `mark` is the row's `lock` field. Without a TTL (old server or crashed worker) it only counts while `leased()` is
-- true.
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
