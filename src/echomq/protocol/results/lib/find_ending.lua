-- `get_result` and `watch_many` call this for a job that has neither a hash nor a stored result, and return its reply.
--
-- Such a job may have left one of two records. A *receipt* shows that the job completed without storing a result. A
-- *tombstone*, the hash `cancelled:<id>`, shows that the job was cancelled while it waited. With neither, the reply is
-- `{'gone'}`.
--@use find_receipt
--@use read_fields
--@use count_attempts
local function find_ending(base, id)
  local reply = find_receipt(base, id)
  local job = reply[1] == 'gone'
    and read_fields(base .. 'cancelled:' .. id, 'attempts', 'last_error', 'unstarted_claims')
  if job and job.attempts then
    return { 'cancelled', job.last_error or '', count_attempts(job.attempts, job.unstarted_claims) }
  end
  return reply
end
