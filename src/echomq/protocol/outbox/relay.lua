-- relay: Run a transition that creates a job or a workflow, unless its row of an outbox table has been sent before.
--
-- Keys:
--   marker      exists once the row has been sent: the id of the job that it duplicated, `cancelled` or empty (string)
--   previous    the marker of a row that must have been sent first, or `marker` again
--   {key}       the keys of the transition
-- Args:
--   deadline    Unix time in ms after which the row must be read again
--   mark        when to set the marker: `created`, `exists`, `never` or `cancel`
--   transition  `enqueue`, `genqueue`, `schedule`, `enqueue_unique`, `draft_workflow`, `commit_workflow` or `none`
--   {argument}  the arguments of the transition
-- Reply:
--   `1`: created, or cancelled
--   `["relayed", id]`: the row was sent before or is a duplicate; `id` is the value of the marker
--   `["late"]`: the deadline has passed
--   `["blocked"]`: the previous row has not been sent
--   `reply`: any other reply of the transition; the row has not been sent
--
-- The table is in the application's SQL database, and several clients may send the same row. The marker makes only the
-- first send count. It is deleted eventually, so the deadline rejects a client that read the row long ago.
--
-- `created` sets the marker if the job is created or another holds its unique key. `exists` also sets it if the job's
-- id exists. `never` is for a call that is not the row's last, and `cancel` sets it without running the transition.
--@use parse_int
--@use now_ms
--@use read_key

local deadline_ms = parse_int('deadline', deadline, 0)
if mark ~= 'created' and mark ~= 'exists' and mark ~= 'never' and mark ~= 'cancel' then
  return redis.error_reply('ERR mark must be created, exists, never or cancel')
end
local duplicate_of = read_key('GET', marker_key)
if duplicate_of then
  return { 'relayed', duplicate_of }
elseif now_ms() > deadline_ms then
  return { 'late' }
elseif mark == 'cancel' then
  redis.call('SET', marker_key, 'cancelled')
  return 1
elseif previous_key ~= marker_key and (redis.call('GET', previous_key) or 'cancelled') == 'cancelled' then
  -- The row before a cancelled one may not have been sent.
  return { 'blocked' }
end

-- The directive below adds the script of each supported transition to this table, as a function.
local wrapped = {
  none = function()
    return 1
  end,
}
--@wrapped
if not wrapped[transition] then
  return redis.error_reply('ERR this release of echomq cannot relay ' .. transition)
end
local inner_keys, inner_args = {}, {}
for i = more_keys_at, #KEYS do
  inner_keys[#inner_keys + 1] = KEYS[i]
end
for i = more_args_at, #ARGV do
  inner_args[#inner_args + 1] = ARGV[i]
end
local reply = wrapped[transition](inner_keys, inner_args)
if mark == 'never' then
  return reply
elseif reply == 1 then
  duplicate_of = ''
elseif type(reply) == 'string' then
  --@use delete_at
  -- The reply is the id of the job that holds the unique key.
  duplicate_of = reply
  -- A job handle knows only the job id, and cannot find the marker once the row is deleted.
  local job_marker = string.match(marker_key, '^.*:') .. inner_args[1]
  redis.call('SET', job_marker, duplicate_of)
  delete_at(job_marker, now_ms() + 600000)
elseif reply == 0 and mark == 'exists' then
  duplicate_of = inner_args[1]
else
  return reply
end
redis.call('SET', marker_key, duplicate_of)
return reply == 1 and 1 or { 'relayed', duplicate_of }
