-- finish_relay: Let the markers of rows that will not be read again expire.
--
-- Keys:
--   base         the queue's key prefix
-- Args:
--   ttl_ms       how long to keep the markers, for clients that have already read the rows
--   {marker_id}  up to 1000 marker ids
-- Reply:
--   `count`: number of markers that exist
--@use parse_int
--@use format_int

local ttl, count = format_int(parse_int('ttl_ms', ttl_ms, 1, 1e12)), 0
if #ARGV - more_args_at >= 1000 then
  return redis.error_reply('ERR finish_relay takes at most 1000 marker ids')
end
for i = more_args_at, #ARGV do
  redis.call('GET', base_key .. 'relayed:' .. ARGV[i]) -- type check
end
for i = more_args_at, #ARGV do
  count = count + redis.call('PEXPIRE', base_key .. 'relayed:' .. ARGV[i], ttl)
end
return count
