-- Give a job at least this priority, in its row and wherever it waits. `job` has `priority`, `group` and `wait`.
--@use parse_priority
--@use wait_gate
--@use band_of
--@use format_int
--@use try_read
local function raise_priority(base, id, job, priority)
  if priority <= parse_priority(job.priority) then
    return
  end
  redis.call('HSET', base .. 'job:' .. id, 'priority', priority)
  local ready_key = base .. (job.group and 'g:' .. job.group .. ':pending' or 'pending')
  local ready_score = try_read('ZSCORE', ready_key, id)
  if ready_score and tonumber(ready_score) > 0 - priority then -- move_to_front may have put the job further ahead.
    redis.call('ZADD', ready_key, 0 - priority, id)
  end
  local gate = wait_gate(job)
  local score = gate and try_read('ZSCORE', base .. 'gate:waiting:' .. gate, id)
  if score then
    redis.pcall('ZADD', base .. 'gate:waiting:' .. gate, format_int(band_of(score) - priority), id)
  end
end
