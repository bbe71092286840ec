-- Add a job to the *line* of an ordered gate. Such a gate makes the jobs of one key run one after another: its line is
-- a sorted set of their ids, and only the first job may start. This never fails the script, and skips corrupt keys.
--
-- A new job (`is_last`) goes to the end, whatever the clock of its producer says. A job that joins late or again, such
-- as a dead job that is retried, finds its place by the creation time in its id. Jobs that have started have negative
-- scores, so neither kind gets ahead of them.
--
-- If the first job is a dead job of the same workflow, this job goes in front of it, since it may handle that failure.
--@use try_read
--@use read_fields
--@use format_int
--@use now_ms
--@use minted_at
--@use byte_less
--@use idle_score
local function join_line(base, gate, id, is_last)
  local line_key, job_key = base .. 'gate:line:' .. gate, base .. 'job:' .. id
  local job = read_fields(job_key, 'attempts', 'parent')
  local score = minted_at(id)
  if is_last then
    local last, last_score = unpack(try_read('ZRANGE', line_key, '-1', '-1', 'WITHSCORES') or {})
    if last and tonumber(last_score) >= score then
      -- Equal scores sort by id, so add 1 only if this id would sort before the last one.
      score = last_score + (byte_less(last, id) and 0 or 1)
    end
  else
    score = tonumber(try_read('ZSCORE', line_key, id) or score)
  end
  -- The `parent` of a workflow's job is the workflow. Ids without a `state` are jobs that no longer exist.
  local front = job.parent and try_read('ZRANGE', line_key, 0, 99, 'WITHSCORES') or {}
  for i = 1, #front, 2 do
    local head = read_fields(base .. 'job:' .. front[i], 'state', 'parent')
    if head.state == 'dead' and head.parent == job.parent then
      score = front[i + 1] - 1
    end
    if head.state then
      break
    end
  end
  redis.pcall('ZADD', line_key, format_int(score), id)
  if job.attempts then
    redis.call('HSET', job_key, 'ordered', '1')
  end
  -- Register the gate, so that `sweep_gates` checks it from time to time.
  if not try_read('ZSCORE', base .. 'gates', gate) then
    redis.pcall('ZADD', base .. 'gates', format_int(idle_score(now_ms())), gate)
  end
end
