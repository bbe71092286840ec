-- lock_holds(job_key, mark, leased): whether the lock plane of another speaker holds a job (protocol 4.19).
--
-- `mark` is the row's field `lock`, if it has one. Without a TTL it is the mark of a crashed worker or of an old server,
-- so it counts only while `leased`, which is asked for when it is needed (W36).
local function lock_holds(job_key, mark, leased)
  if redis.call('EXISTS', job_key .. ':lock') == 1 then
    return true
  end
  if not mark then
    return false
  end
  -- Servers without TTLs of fields answer with an error.
  local left = redis.pcall('HPTTL', job_key, 'FIELDS', 1, 'lock')
  if not left.err and left[1] and left[1] > 0 then
    return true
  end
  return leased()
end
