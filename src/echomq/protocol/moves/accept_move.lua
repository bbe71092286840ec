-- accept_move: Store the copies of up to 100 jobs in the target of their move, once.
--
-- Keys:
--   receipt  the ids that were stored; kept for 30 days (string)
--   base     the queue's key prefix
-- Args:
--   {value}  per job: id, state, due time, options, the row's fields and values, its log and its output; each list follows its length
-- Reply:
--   `[id, ...]`: the jobs that were stored, which are all except those whose id is taken or whose lane is corrupt
--
-- A repeated call only returns the receipt, so a job that has completed in the meantime is not stored again. Backlog
-- limits do not apply.
--@use parse_int
--@use load_lane
--@use place_job
--@use call_in_chunks
--@use flush_lanes
--@use parse_options
--@use apply_options
--@use delete_at
--@use now_ms

local call, base = redis.call, base_key
local accepted, receipt = {}, call('GET', receipt_key)
if receipt then
  for id in string.gmatch(receipt, '%S+') do
    accepted[#accepted + 1] = id
  end
  return accepted
end
check_sets(base)

local at = more_args_at
local function read_list()
  local list, count = {}, parse_int('count', ARGV[at] or '', 0, #ARGV - at)
  for i = 1, count do
    list[i] = ARGV[at + i]
  end
  at = at + count + 1
  return list
end

local jobs, count = {}, 0
while at <= #ARGV do
  local job = { id = ARGV[at], key = base .. 'job:' .. ARGV[at], state = ARGV[at + 1], due = ARGV[at + 2] }
  job.options = parse_options(ARGV[at + 3] or '')
  at, count = at + 4, count + 1
  job.fields = read_list()
  job.lines = read_list()
  job.output = read_list()
  job.keep_ms = job.output[1] and parse_int('keep_ms', job.output[1], 0)
  local is_state = job.state == 'pending' or job.state == 'scheduled' or job.state == 'dead'
  local is_score = string.find(job.due, '^[%d.e+-]+$') and tonumber(job.due) or string.find(job.due, '^%-?inf$')
  if not (is_state and is_score) or #job.fields % 2 == 1 or count > 100 then
    return redis.error_reply('ERR accept_move takes at most 100 jobs, as returned by begin_move')
  end
  for i = 1, #job.fields, 2 do
    job.group = job.fields[i] == 'group' and job.fields[i + 1] or job.group
  end
  job.lane = job.state == 'pending' and job.group and load_lane(base, job.group)
  if call('EXISTS', job.key, job.key .. ':logs') == 0 and not (job.lane and job.lane.corruption) then
    jobs[#jobs + 1], accepted[#jobs + 1] = job, job.id
  end
end

call('SET', receipt_key, table.concat(accepted, ' '))
delete_at(receipt_key, now_ms() + 2592000000)
for _, job in ipairs(jobs) do
  call_in_chunks('HSET', job.key, job.fields)
  call_in_chunks('RPUSH', job.key .. ':logs', job.lines)
  if #job.output > 2 then
    --@use delete_output
    --@use trim_output
    delete_output(base, job.id)
    for i = 2, #job.output - 1, 2 do
      call('XADD', job.key .. ':output', job.output[i], 'c', job.output[i + 1])
    end
    trim_output(base, job.id, math.huge, job.keep_ms)
    redis.pcall('ZADD', base .. 'outputs', now_ms(), job.id)
    redis.pcall('ZADD', base .. 'outputs:written', now_ms(), job.id)
  end
  place_job(base, job)
  apply_options(job.key, job.options)
end
flush_lanes(base)
return accepted
