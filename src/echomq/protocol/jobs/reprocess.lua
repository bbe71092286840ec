-- reprocess: Make a dead job ready again.
--
-- Keys:
--   job      job row (hash)
--   dead     dead jobs (zset)
--   pending  ready jobs without a lane (zset)
-- Args:
--   id       job id
--   [fresh]  1 to reset the attempt count, or empty
-- Reply:
--   `1`: the job is ready
--   `-1`: the job does not exist
--   `EMQSTATE`: the job is not dead
--   `WRONGTYPE`: a key has the wrong type
--@use is_wrong_type
--@use corrupt_row_error
--@use queue_base
--@use parse_counter
--@use bad_counter_message
--@use load_destination
--@use revive
--@use flush_lanes

local row = redis.pcall('HMGET', job_key, 'attempts', 'group')
if row.err and is_wrong_type(row) then
  return corrupt_row_error(id)
end
if not row[1] then
  return -1
end
if not redis.call('ZSCORE', dead_key, id) then
  return redis.error_reply('EMQSTATE ' .. id .. ' is not dead')
end
local base, group = queue_base(job_key, id), row[2] or nil
local lane = load_destination(base, group)
if not parse_counter(row[1]) then
  return redis.error_reply(bad_counter_message(job_key, 'attempts'))
end
-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
redis.call('ZREM', dead_key, id)
revive(base, id, job_key, row[1], group, lane, fresh)
flush_lanes(base)
return 1
