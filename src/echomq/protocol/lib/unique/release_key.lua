-- Release the unique key of a job that is deleted without running, so that the next enqueue is not a duplicate. Nothing
-- happens if another job has taken the key since. `job` has the job's fields `attempts`, `unique` and `wait`.
--
-- A job can take the key from an unfinished job and wait for that predecessor to end, with the wait reason `follow`.
-- The key then returns to the predecessor, so that the next job waits for the predecessor too.
--
-- With encryption, `job.unique` can be two names joined by `+`.
--@use read_wait
local function release_key(base, id, job)
  local reason, predecessor = read_wait(job)
  for name in string.gmatch(job.unique, '[^+]+') do
    local dedup_key = base .. 'de:' .. name
    if redis.pcall('GET', dedup_key) == id then
      redis.call('DEL', dedup_key, dedup_key .. ':period')
      if reason == 'follow' and redis.pcall('HEXISTS', base .. 'job:' .. predecessor, 'attempts') == 1 then
        redis.call('SET', dedup_key, predecessor)
      else
        redis.pcall('ZREM', base .. 'unique', name)
      end
    end
  end
end
