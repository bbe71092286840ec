-- deliver: Apply up to 1000 messages that the `pump` of another shard has returned.
--
-- Keys:
--   base       the queue's key prefix
-- Args:
--   source     the queue that sent the messages
--   sequence   the sequence number of the first message
--   {message}  a message
-- Reply:
--   `length`: the length of this queue's outbox; if it is not 0, `pump` this queue
--
-- A message whose number has been seen is ignored, so a job is not enqueued again even after it has completed.
--@use parse_int
--@use format_int
--@use now_ms
--@use apply_message

local function receive_message(message, now)
  if string.sub(message, 1, 7) == 'report\0' then
    redis.call('RPUSH', base_key .. 'flow:outbox', string.sub(message, 8))
    return
  end
  local kind, workflow_id, id, rest_at = string.match(message, '^(%Z*)%z(%Z*)%z(%Z*)%z()')
  if kind then
    apply_message(base_key, source, kind, workflow_id, id, string.sub(message, rest_at), now)
  end
end

local first, count = parse_int('sequence', sequence, 0), #ARGV - more_args_at + 1
if count > 1000 then
  return redis.error_reply('ERR deliver takes at most 1000 messages')
end
local received_key, now = base_key .. 'workflows:received', now_ms()
local text = redis.call('HGET', received_key, source) or ''
local seen = math.max((#text <= 16 and string.find(text, '^%d+$') and tonumber(text) or 0) - first, 0)
check_message_keys(base_key)
if seen < count then
  -- HDEL first: it is allowed at maxmemory, and so is every write after the first.
  redis.call('HDEL', received_key, source)
  redis.call('HSET', received_key, source, format_int(first + count))
  for pos = more_args_at + seen, #ARGV do
    receive_message(ARGV[pos], now)
  end
  flush_messages(base_key)
end
return redis.call('LLEN', base_key .. 'flow:outbox')
