-- begin: the last attempt of a job begins, and counts from here on (ours, docs/wire.md).
--
-- keys   active   leased jobs by lease end (zset)
--        job      row of the job (hash)
-- args   id, token (of the claim)
-- reply  ["begun"]   ["stale"] the caller does not hold the job   ["gone"]   WRONGTYPE the row is no hash
--
-- Only a leased job can begin: one that lapsed is ready already.
--@use read_row

local row, broken = read_row(job_key, 'attempts')
if broken then
  return broken
end
if not row[1] then
  return { 'gone' }
end
if row[1] ~= token or token == '0' or not redis.call('ZSCORE', active_key, id) then
  return { 'stale' }
end
redis.call('HDEL', job_key, 'lapsed')
return { 'begun' }
