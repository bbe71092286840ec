-- finish_relay: Let the markers of rows that will not be read again expire.
--
-- Keys:
--   base         the queue's key prefix
-- Args:
--   ttl_ms       how long to keep the markers, for clients that have already read the rows
--   caller_ms    Unix time in ms on the caller's own clock
--   {marker_id}  up to 1000 marker ids
-- Reply:
--   `count`: number of markers that exist
--
-- With the transactional outbox, an application inserts jobs as rows of a SQL table, and clients send the rows to the
-- server with `relay`. That script sets a *marker* key for each row, so that the row is not sent twice. A client calls
-- this script once the table records the rows as done.
--
-- Markers have no TTL, because the server could then evict them. They are listed for deletion instead, which workers
-- normally carry out. This queue may have no workers, so the script also deletes the listed keys that have expired.
-- Without workers, nobody would notice a jump of the server's clock, so a key must have expired on the caller's clock
-- too.
--@use parse_int
--@use now_ms
--@use delete_at
--@use delete_expired
--@use read_key

local expires_at, markers = now_ms() + parse_int('ttl_ms', ttl_ms, 1, 1e12), {}
if #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR finish_relay takes at most 1000 marker ids')
end
for i = more_args_at, #ARGV do
  local key = base_key .. 'relayed:' .. ARGV[i]
  markers[#markers + 1] = read_key('GET', key) and key or nil
end
delete_expired(base_key, 1000, math.min(now_ms(), parse_int('caller_ms', caller_ms, 0)))
for _, key in ipairs(markers) do
  delete_at(key, expires_at)
end
return #markers
