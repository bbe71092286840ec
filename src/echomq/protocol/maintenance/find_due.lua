-- find_due: Tell a worker when it next has to reap leases, promote jobs, fire schedules or advance workflows.
--
-- Keys:
--   base  the queue's key prefix
-- Reply:
--   `[name, due_in_ms, ...]`: for those of "leases", "delayed", "schedules" and "workflows" that are due within an hour
--
-- Workers do a queue's maintenance, and use this read-only call to skip the steps that have nothing to do. "leases" is
-- the next expiry of a lease, "delayed" the next delayed job or retry, and "schedules" the next run of a recurring job.
-- For example, `["leases", 30000, "delayed", 0]` means that a delayed job is due now.
--
-- A key of the wrong type is due at once, so that the transition that uses it reports the error.
--@use now_ms

-- Each pair is a name in the reply and the key suffix of a sorted set of due times.
local TIMED = {
  { 'leases', 'active' },
  { 'delayed', 'schedule' },
  { 'schedules', 'schedules' },
  { 'workflows', 'workflows:due' },
  { 'schedules', 'repeat' },
}
-- These three keys have no due times. If one exists, workflows have work to do now.
local keys = { base_key .. 'flow:outbox', base_key .. 'workflows:busy', base_key .. 'workflows:targets' }
for _, entry in ipairs(TIMED) do
  local _, suffix = unpack(entry)
  keys[#keys + 1] = base_key .. suffix
end

-- Most of the keys are usually missing. Count those that exist, and stop reading once all of them are found.
local unread_keys, due, now = redis.call('EXISTS', unpack(keys)), {}, nil
for _, entry in ipairs(TIMED) do
  local name, suffix = unpack(entry)
  local first = unread_keys > 0 and redis.pcall('ZRANGE', base_key .. suffix, '0', '0', 'WITHSCORES') or {}
  if first.err or first[1] then
    unread_keys, now = unread_keys - 1, now or now_ms()
    due[name] = math.min(due[name] or math.huge, math.max(tonumber(first[2] or '0') - now, 0))
  end
end
-- A key that has not been found yet must be one of the three without due times.
if unread_keys > 0 then
  due.workflows = 0
end

local reply = {}
for _, name in ipairs({ 'leases', 'delayed', 'schedules', 'workflows' }) do
  if due[name] and due[name] <= 3600000 then
    reply[#reply + 1], reply[#reply + 2] = name, math.ceil(due[name])
  end
end
return reply
