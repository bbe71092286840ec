-- put_occurrences(base, name, record, lane, trouble, jobs, now): insert occurrences of a schedule, and note them.
--
-- For after all looks. `jobs` are in the order of their ticks, each with id, key, fields (see may_admit) and tick; `lane`
-- is nil for the flat set. With `trouble`, the damage of the lane, they go to dead with it instead (docs/wire.md, rule
-- 3). `record` comes from look_schedule. close_lanes does the rest.
--@use admit
--@use fill_lane
--@use in_chunks
--@use instant
--@use set_aside
--@use tally
local function put_occurrences(base, name, record, lane, trouble, jobs, now)
  if #jobs == 0 then
    return
  end
  local ids, scored = {}, {}
  for place = 1, #jobs do
    ids[place] = jobs[place].id
    scored[2 * place - 1], scored[2 * place] = 0, jobs[place].id
  end
  if trouble then
    in_chunks('ZADD', base .. 'dead', scored)
  elseif lane then
    fill_lane(lane, ids)
  else
    in_chunks('ZADD', base .. 'pending', scored)
    tally.flat = tally.flat + #jobs
  end
  local group = record.group
  for place = 1, #jobs do
    local job = jobs[place]
    admit(job.key, job.fields, 'pending', record.template, record.max_attempts, group)
    redis.call('HSET', job.key, 'schedule', name, 'tick', instant(job.tick))
    if trouble then
      set_aside(job.key, trouble, now)
    end
  end
  local last = jobs[#jobs]
  redis.call('HSET', record.key, 'fires', instant(record.fires + #jobs), 'last_id', last.id, 'last_tick',
    instant(last.tick), 'last_at', instant(now))
end
