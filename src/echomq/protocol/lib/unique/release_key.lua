-- Release the unique key of a job that will not run, if it still has it. `job` has `attempts`, `unique` and `wait`.
--
-- The key returns to the job that this one follows, so that the next job follows that one too.
--@use read_wait
local function release_key(base, id, job)
  local dedup_key = base .. 'de:' .. job.unique
  if redis.pcall('GET', dedup_key) ~= id then
    return
  end
  redis.call('DEL', dedup_key, dedup_key .. ':period')
  local reason, predecessor = read_wait(job)
  if reason == 'follow' and redis.pcall('HEXISTS', base .. 'job:' .. predecessor, 'attempts') == 1 then
    redis.call('SET', dedup_key, predecessor)
  else
    redis.pcall('ZREM', base .. 'unique', job.unique)
  end
end
