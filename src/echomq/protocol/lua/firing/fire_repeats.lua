-- fire_repeats: insert what is due of the repeatables of other speakers (ours, docs/wire.md; protocol 4.18.5).
--
-- keys   repeat    names of repeatables by their next run (zset)
--        pending   ready jobs of the flat set (zset)
--        base      the queue's base, itself no key
-- args   id; repeated, 1 to 1000 times: one for each occurrence; one that is a job's already is passed over
-- reply  ["fired", more: 1 or 0, [[name, id]...], [broken names]] EMQKIND one id is no job's, nothing written
--
-- One step by the server's clock, which keeps the phase (W35). What it cannot fire it leaves as it is, for whoever wrote
-- it.
--@use counted
--@use now_ms
--@use instant
--@use look_place
--@use probe
--@use in_chunks
--@use tally
--@use admit
--@use close_lanes

local call, count = redis.call, #ARGV
if count < 1 or count > 1000 then
  return redis.error_reply('ERR fire_repeats takes 1 to 1000 ids')
end
local now = now_ms()
local free, taken, at = {}, {}, more_args_at
while at <= count do
  local id = ARGV[at]
  local answer, fields = may_admit(base_key .. 'job:' .. id, id)
  if type(answer) == 'table' and string.sub(answer.err, 1, 7) == 'EMQKIND' then
    return answer
  elseif not answer and not taken[id] then
    taken[id], free[#free + 1] = true, { id = id, fields = fields }
  end
  at = at + more_args_width
end

local window = #free + 100
local found = call('ZRANGE', repeat_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, window, 'WITHSCORES')
local told, broken, gone, flat, moved, jobs = {}, {}, {}, {}, {}, {}
local looked_at = #found / 2
local more = false
for place = 1, looked_at do
  local name, score = found[2 * place - 1], tonumber(found[2 * place])
  local row = probe('HMGET', repeat_key .. ':' .. name, 'every_ms', 'template') or { 'none' }
  local every = row[1] and counted(row[1])
  if not row[1] and not row[2] then
    gone[#gone + 1] = name
  elseif not row[2] or not every or every < 1 or every > 1e12 or score == -math.huge then
    broken[#broken + 1] = name
  elseif #told == #free then
    more = true
    break
  else
    local job = free[#told + 1]
    job.template = row[2]
    told[#told + 1], jobs[#jobs + 1] = { name, job.id }, job
    flat[#flat + 1], flat[#flat + 2] = 0, job.id
    moved[#moved + 1], moved[#moved + 2] = instant(score + (math.floor((now - score) / every) + 1) * every), name
  end
end
more = more or (looked_at == window and #told + #gone > 0)
if #flat > 0 then
  look_place(base_key)
end

in_chunks('ZADD', pending_key, flat)
tally.flat = #jobs
for _, job in ipairs(jobs) do
  admit(base_key .. 'job:' .. job.id, job.fields, 'pending', job.template)
end
in_chunks('ZADD', repeat_key, moved)
in_chunks('ZREM', repeat_key, gone)
close_lanes(base_key)
return { 'fired', more and 1 or 0, told, broken }
