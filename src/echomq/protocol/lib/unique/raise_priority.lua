-- Give a job at least this priority, in its row and wherever it waits. `job` has `priority`, `group` and `wait`.
--@use parse_priority
--@use wait_gate
local function raise_priority(base, id, job, priority)
  if priority <= parse_priority(job.priority) then
    return
  end
  redis.call('HSET', base .. 'job:' .. id, 'priority', priority)
  redis.pcall('ZADD', base .. (job.group and 'g:' .. job.group .. ':pending' or 'pending'), 'XX', 0 - priority, id)
  local gate = wait_gate(job)
  if gate then
    redis.pcall('ZADD', base .. 'gate:waiting:' .. gate, 'XX', 0 - priority, id)
  end
end
