-- fire_repeats: Enqueue the due repeatable jobs that other clients registered.
--
-- Keys:
--   repeat   repeatable job names by next run (zset)
--   pending  ready jobs without a lane (zset)
--   base     the queue's key prefix
-- Args:
--   {id}     1 to 1000 new job ids, of which existing ones are skipped
-- Reply:
--   `["fired", more, [[name, id], ...], [corrupt names]]`: call again if `more` is 1
--   `EMQKIND`: an id does not start with JOB
--
-- A *repeatable job* is a simple schedule that other implementations of the protocol create: the hash `repeat:<name>`,
-- with an interval (`every_ms`) and a payload (`template`). A worker calls this when `due_schedules` reports that some
-- are due. Scripts cannot create job ids, so the worker supplies them.
--
-- Each due repeatable job gets a single job, however many runs it has missed. Its next run advances by whole intervals
-- until it is in the future on the server clock. Corrupt hashes are left unchanged.
--@use parse_counter
--@use now_ms
--@use format_int
--@use load_destination
--@use call_in_chunks
--@use changes
--@use create_job
--@use flush_lanes
--@use read_fields
--@use read_key

local count = #ARGV
if count < 1 or count > 1000 then
  return redis.error_reply('ERR fire_repeats takes 1 to 1000 ids')
end
local now = now_ms()
-- Collect the supplied ids that no job has yet.
local free, taken, pos = {}, {}, more_args_at
while pos <= count do
  local id = ARGV[pos]
  local reply, fields = check_new_job(base_key .. 'job:' .. id, id)
  if type(reply) == 'table' and string.sub(reply.err, 1, 7) == 'EMQKIND' then
    return reply
  elseif not reply and not taken[id] then
    taken[id], free[#free + 1] = true, { id = id, fields = fields }
  end
  pos = pos + more_args_width
end

-- Read more names than there are ids, because corrupt ones stay at the front of the set.
local window = #free + 100
local found = read_key('ZRANGE', repeat_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, window, 'WITHSCORES')
-- `flat` and `moved` are the scores and members to add to `pending` and to `repeat`. `gone` has the names without a
-- hash.
local entries, corrupt, gone, flat, moved, jobs = {}, {}, {}, {}, {}, {}
local examined = #found / 2
local more = false
for i = 1, examined do
  local name, score = found[2 * i - 1], tonumber(found[2 * i])
  local row, corruption = read_fields(repeat_key .. ':' .. name, 'every_ms', 'template')
  local every = row.every_ms and parse_counter(row.every_ms)
  if not (corruption or row.every_ms or row.template) then
    gone[#gone + 1] = name
  elseif not row.template or not every or every < 1 or every > 1e12 or score == -math.huge then
    corrupt[#corrupt + 1] = name
  elseif #entries == #free then
    more = true
    break
  else
    local job = free[#entries + 1]
    job.template = row.template
    entries[#entries + 1], jobs[#jobs + 1] = { name, job.id }, job
    flat[#flat + 1], flat[#flat + 2] = 0, job.id
    moved[#moved + 1], moved[#moved + 2] = format_int(score + (math.floor((now - score) / every) + 1) * every), name
  end
end
more = more or (examined == window and #entries + #gone > 0)
if #flat > 0 then
  load_destination(base_key)
end

call_in_chunks('ZADD', pending_key, flat)
-- flush_lanes reads this count of new ready jobs to wake idle workers.
changes.flat = #jobs
for _, job in ipairs(jobs) do
  create_job(base_key .. 'job:' .. job.id, job.fields, 'pending', job.template, nil, { priority = 0 })
end
call_in_chunks('ZADD', repeat_key, moved)
call_in_chunks('ZREM', repeat_key, gone)
flush_lanes(base_key)
return { 'fired', more and 1 or 0, entries, corrupt }
