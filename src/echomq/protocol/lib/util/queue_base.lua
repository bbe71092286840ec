-- Return the queue's key prefix, given a row key of the form `<base>job:<id>`.
local function queue_base(job_key, id)
  return string.sub(job_key, 1, #job_key - #id - 4)
end
