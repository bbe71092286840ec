-- save_checkpoint: Store a checkpoint for the job's next attempt.
--
-- Keys:
--   active      active jobs by lease deadline (zset)
--   job         job row (hash)
--   base        the queue's key prefix
-- Args:
--   id          job id
--   token       fencing token from the claim
--   checkpoint  at most 65536 bytes
-- Reply:
--   `["saved"]`: stored
--   `["stale"]`: the caller does not hold the job
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--
-- Fenced like `complete`, so a handler that outlives its attempt cannot overwrite the checkpoint.
--@use read_row

if #checkpoint > 65536 then
  return redis.error_reply('ERR the checkpoint has ' .. #checkpoint .. ' bytes and the limit is 65536')
end
local row, row_err = read_row(job_key, 'attempts', 'group')
if row_err then
  return row_err
end
local attempts, group = row[1], row[2]
if not attempts then
  return { 'gone' }
end
if attempts ~= token or token == '0' then
  return { 'stale' }
end
if not redis.call('ZSCORE', active_key, id)
  and not redis.call('ZSCORE', group and base_key .. 'g:' .. group .. ':pending' or base_key .. 'pending', id) then
  return { 'stale' }
end
redis.call('HSET', job_key, 'checkpoint', checkpoint)
return { 'saved' }
