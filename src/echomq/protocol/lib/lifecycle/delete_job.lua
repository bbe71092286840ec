-- Delete a job's hash, its log, its lock and the keys that track its child jobs. A stored result is kept, and the
-- caller removes the id from the queue's sets.
--
-- DEL works on any type and is allowed at maxmemory, so this is safe as a script's first write.
local function delete_job(job_key)
  redis.call(
    'DEL',
    job_key,
    job_key .. ':logs',
    job_key .. ':lock',
    job_key .. ':dependencies',
    job_key .. ':processed',
    job_key .. ':failed',
    job_key .. ':unsuccessful'
  )
end
