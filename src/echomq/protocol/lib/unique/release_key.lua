-- Release the unique key of a job that will not run, if it still has it. `job` has `attempts`, `unique` and `wait`.
--
-- A job can take the key from an unfinished one and wait for it to end, with the wait `follow`. The key then returns to
-- that predecessor, so that the next job waits for it too. With encryption, `job.unique` can be two names joined by `+`.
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
