-- Release the unique key of a job that will not run, if it still has it. `job` has `attempts`, `unique` and `wait`.
--
-- The key returns to the job that this one follows, so that the next job follows that one too.
--@use read_wait
local function release_key(base, id, job)
  local key = base .. 'de:' .. job.unique
  if redis.pcall('GET', key) ~= id then
    return
  end
  redis.call('DEL', key, key .. ':period')
  local reason, predecessor = read_wait(job)
  if reason == 'follow' and redis.pcall('HEXISTS', base .. 'job:' .. predecessor, 'attempts') == 1 then
    redis.call('SET', key, predecessor)
  else
    redis.pcall('ZREM', base .. 'unique', job.unique)
  end
end
