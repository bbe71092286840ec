-- publish_events: Publish messages on the queue's `events` channel, in order.
--
-- Keys:
--   base     the queue's key prefix
-- Args:
--   {message}  an encoded event; at most 1000
-- Reply:
--   `count`: the number of messages
--
-- No key is read or written. A batch costs the client one call instead of one PUBLISH per event.

local count = #ARGV - more_args_at + 1
if count > 1000 then
  return redis.error_reply('ERR the batch has ' .. count .. ' events and the limit is 1000')
end
local channel = base_key .. 'events'
for at = more_args_at, #ARGV, more_args_width do
  redis.call('PUBLISH', channel, ARGV[at])
end
return count
