-- Delete a job's row and subkeys, except for its stored result.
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
