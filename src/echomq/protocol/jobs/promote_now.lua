-- promote_now: Make a scheduled job ready immediately.
--
-- Keys:
--   job       job row (hash)
--   schedule  scheduled jobs by due time (zset)
--   base      the queue's key prefix
-- Args:
--   id        job id
-- Reply:
--   `["promoted"]`: the job is ready
--   `["not_scheduled"]`: the job is in another state
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: a key has the wrong type
--@use is_wrong_type
--@use corrupt_row_error
--@use load_destination
--@use make_ready
--@use now_ms
--@use flush_lanes

local row = redis.pcall('HMGET', job_key, 'attempts', 'group', 'blocked_by')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
if not row[1] then
  return { 'gone' }
end
if not redis.call('ZSCORE', schedule_key, id) then
  return { 'not_scheduled' }
end
local group = row[2] or nil
local lane = load_destination(base_key, group)
-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', schedule_key, id)
if row[3] then
  --@use end_block
  end_block(base_key, id, row[3])
end
make_ready(base_key, id, job_key, group, lane)
redis.call('HSET', job_key, 'ready_at', now_ms())
flush_lanes(base_key)
return { 'promoted' }
