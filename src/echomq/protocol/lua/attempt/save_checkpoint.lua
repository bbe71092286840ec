-- save_checkpoint: keep how far an attempt has come, for the next one (ours, docs/wire.md).
--
-- keys   active   leased jobs by lease end (zset)
--        job      row of the job (hash)
--        base     the queue's base, itself no key
-- args   id
--        token        of the claim
--        checkpoint   bytes, at most 65536
-- reply  ["saved"]   ["stale"] the caller does not hold the job   ["gone"]   WRONGTYPE the row is no hash
--
-- The job is the caller's as for complete: leased, or ready again after a lapse and claimed by nobody since. So what an
-- attempt that was given up leaves running is told that it has nothing to say any more.
--@use read_row

if #checkpoint > 65536 then
  return redis.error_reply('ERR the checkpoint has ' .. #checkpoint .. ' bytes and the limit is 65536')
end
local row, broken = read_row(job_key, 'attempts', 'group')
if broken then
  return broken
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
