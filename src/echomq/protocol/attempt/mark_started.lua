-- mark_started: Record that an attempt has started, so that a lease expiry now counts against it.
--
-- Keys:
--   active  active jobs by lease deadline (zset)
--   job     job row (hash)
-- Args:
--   id      job id
--   token   fencing token from the claim
-- Reply:
--   `["begun"]`: the fields `lapsed` and `prefetched` were removed
--   `["stale"]`: wrong token, or the job is not active
--   `["gone"]`: the job does not exist
--   `WRONGTYPE`: the row is not a hash
--@use read_row

local row, row_err = read_row(job_key, 'attempts')
if row_err then
  return row_err
end
if not row[1] then
  return { 'gone' }
end
if row[1] ~= token or token == '0' or not redis.call('ZSCORE', active_key, id) then
  return { 'stale' }
end
redis.call('HDEL', job_key, 'lapsed', 'prefetched')
return { 'begun' }
