-- admit_many: Ask whether each of up to 100 claimed jobs may start, as `admit` does.
--
-- Keys:
--   active      active jobs by lease deadline (zset)
--   gates       gate names by the time of their next check (zset)
--   gate_rules  rules by name (hash)
--   base        the queue's key prefix
-- Args:
--   {id}        job id
--   {token}     fencing token from the claim
--   {gate}      as for `admit`
--   {rule}      as for `admit`
--   {task}      as for `admit`
--   {cost}      as for `admit`, or 0
-- Reply:
--   `[reply, ...]`: the reply of `admit` for each job, up to a job for which `admit` would fail
--   `WRONGTYPE`: a key that the first job needs has the wrong type
--
-- The jobs ask in the given order. The call only fails if the first job does, because a script cannot roll back. If a
-- later job fails, the reply ends before that job, and the caller has to ask again for it and for the jobs after it.
--@use now_ms
--@use admit_job

if (#ARGV - more_args_at + 1) / more_args_width > 100 then
  return redis.error_reply('ERR admit_many takes at most 100 jobs')
end
local queue = { base = base_key, active = active_key, gates = gates_key, rules = gate_rules_key, declared = {} }
local now = now_ms()

local function admit_at(pos)
  return admit_job(queue, now, base_key .. 'job:' .. ARGV[pos], unpack(ARGV, pos, pos + more_args_width - 1))
end

local first = ARGV[more_args_at] and admit_at(more_args_at)
if first and first.err then
  return first
end
local replies = { first }
for pos = more_args_at + more_args_width, #ARGV, more_args_width do
  local has_returned, reply = pcall(admit_at, pos)
  if not has_returned or reply.err then
    break
  end
  replies[#replies + 1] = reply
end
return replies
