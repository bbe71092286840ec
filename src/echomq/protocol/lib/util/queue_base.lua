-- Return a queue's key prefix `emq:{name}:`, given the key of one of its jobs, `emq:{name}:job:<id>`.
local function queue_base(job_key, id)
  return string.sub(job_key, 1, #job_key - #id - 4)
end
