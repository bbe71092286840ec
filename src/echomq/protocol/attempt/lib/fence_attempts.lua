-- Check the fencing tokens of up to 1000 attempts in ARGV, without writing. From index `first`, each attempt has `width`
-- arguments, which begin with the job id and the token. `name` is the script's name, for the error message.
-- `is_active` receives the id of a job whose token is current, and returns whether the job is in `active`.
--
-- Returns the accepted attempts and the ids of the jobs that are stale, missing, not active or corrupt. An accepted
-- attempt has its row's `key` and `attempts`, and its index `pos` in ARGV. If there are too many attempts, returns nil
-- and an error reply.
--@use load_attempt
local function fence_attempts(name, base, first, width, is_active)
  if (#ARGV - first + 1) / width > 1000 then
    return nil, redis.error_reply('ERR ' .. name .. ' takes at most 1000 jobs')
  end
  local accepted, rejected = {}, {}
  for pos = first, #ARGV, width do
    local id, token = ARGV[pos], ARGV[pos + 1]
    local job_key = base .. 'job:' .. id
    local job = load_attempt(job_key, token)
    if job and is_active(id) then
      accepted[#accepted + 1] = { key = job_key, attempts = job.attempts, pos = pos }
    else
      rejected[#rejected + 1] = id
    end
  end
  return accepted, rejected
end
