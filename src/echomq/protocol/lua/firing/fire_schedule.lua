-- fire_schedule: insert what is due of a schedule, and let it go on, in one step (ours, docs/wire.md: the numbers are
-- its).
--
-- keys   record      record of the schedule (hash)
--        schedules   names of schedules by their next run (zset)
--        pending     ready jobs of the flat set (zset)
--        base        the queue's base, itself no key
-- args   name
--        due_ms    the next run that the caller saw
--        next_ms   of a cron text, the run after this one; empty for a period
--        dropped   of a cron text, how many ticks get no occurrence; empty for a period
--        id, tick; repeated, at most 1000 times. A tick is empty for a period
-- reply  ["fired", next, dropped, [[id, tick, "enqueued", "duplicate", "overlap" or "dead"]...]]
--        ["moved"]   ["early", now]   ["gone"]   EMQKIND one id is no job's, nothing written. Numbers are decimal text
--
-- Whoever sees the same next run has it fired once: its score is compared, and moved on, in the step that inserts.
--@use need
--@use whole
--@use now_ms
--@use instant
--@use is_broken
--@use look_schedule
--@use look_lane
--@use look_place
--@use admit
--@use put_occurrences
--@use close_lanes

local call, now = redis.call, now_ms()
local count = (#ARGV - more_args_at + 1) / more_args_width
if count > 1000 then
  return redis.error_reply('ERR fire_schedule takes at most 1000 ids')
end
local seen = whole('due_ms', due_ms, 0)

-- 1. Whether it is due as the caller saw it.
local record = need(look_schedule(record_key))
local score = call('ZSCORE', schedules_key, name)
if not record then
  if score then
    call('ZREM', schedules_key, name)
  end
  return { 'gone' }
elseif not score or tonumber(score) ~= seen then
  return { 'moved' }
elseif seen > now then
  return { 'early', instant(now) }
end

-- 2. and 3. Its ticks, the run after them, and how many ticks get nothing.
local ticks, next_run, misses = {}, nil, nil
if record.every then
  if next_ms ~= '' or dropped ~= '' then
    return redis.error_reply('ERR next_ms and dropped must be empty for a period')
  end
  local due = math.floor((now - seen) / record.every) + 1
  local first = math.max(due - (record.missed == 'all' and record.max or 1), 0)
  if record.missed == 'skip' and now - (seen + (due - 1) * record.every) > record.grace then
    first = due
  end
  local last = math.min(due, first + count)
  for number = first, last - 1 do
    ticks[#ticks + 1] = seen + number * record.every
  end
  next_run, misses = seen + last * record.every, first
else
  next_run, misses = whole('next_ms', next_ms, 0), whole('dropped', dropped, 0)
  local before = seen - 1
  for place = 1, count do
    local tick = whole('tick', ARGV[more_args_at + (place - 1) * 2 + 1], 0)
    if tick <= before then
      return redis.error_reply('ERR ticks must ascend from due_ms on')
    elseif tick > now then
      return { 'early', instant(now) }
    end
    ticks[place], before = tick, tick
  end
  if next_run <= math.max(before, seen) then
    return redis.error_reply('ERR next_ms must be later than due_ms and each tick')
  end
end

-- 4. What becomes of each, and where it goes.
local function runs_still(id)
  local row = redis.pcall('HMGET', base_key .. 'job:' .. id, 'attempts', 'state')
  if row.err then
    return not is_broken(row)
  end
  return row[1] and row[2] ~= 'dead'
end

local group = record.group
local lane, trouble
if group then
  lane, trouble = look_lane(base_key, group)
end
local told, jobs, taken = {}, {}, {}
local is_held = record.overlap == 'skip' and record.last_id and runs_still(record.last_id)
for place = 1, #ticks do
  local id = ARGV[more_args_at + (place - 1) * 2]
  local job_key, word = base_key .. 'job:' .. id, trouble and 'dead' or 'enqueued'
  local answer, fields = may_admit(job_key, id)
  if type(answer) == 'table' and string.sub(answer.err, 1, 7) == 'EMQKIND' then
    return answer
  elseif is_held then
    word = 'overlap'
  elseif answer or taken[id] then
    word = 'duplicate'
  else
    taken[id] = true
    jobs[#jobs + 1] = { id = id, key = job_key, fields = fields, tick = ticks[place] }
    is_held = record.overlap == 'skip' and not trouble
  end
  told[place] = { id, instant(ticks[place]), word }
end
if trouble and #jobs > 0 then
  call('ZCARD', base_key .. 'dead')
elseif not group and #jobs > 0 then
  look_place(base_key)
end

-- 5. Writing.
put_occurrences(base_key, name, record, lane, trouble, jobs, now)
call('ZADD', schedules_key, instant(next_run), name)
local without = misses + #told - #jobs
if without > 0 then
  call('HSET', record_key, 'dropped', instant(record.dropped + without))
end
close_lanes(base_key)
return { 'fired', instant(next_run), instant(misses), told }
