-- Publish a job's final state to the listeners in its `watchers` field. See docs/protocol/events.md.
--
-- `attempts`, `completed_at` and `bytes` (the result or error, omitted above 64 KiB) may be nil. Publish errors are
-- ignored because the job is already written. Ids that would need JSON escaping are skipped; echomq never mints them.
--@use parse_counter
local function notify_watchers(base, watchers, event, id, attempts, completed_at, bytes)
  if string.find(id, '[^0-9A-Za-z]') then
    return
  end
  local message = '{"event":"' .. event .. '","job":"' .. id .. '"'
  if attempts then
    message = message .. ',"attempts":' .. (parse_counter(attempts) and attempts or '0')
  end
  if completed_at then
    message = message .. string.format(',"completed_at":%.0f', completed_at)
  end
  message = message .. (bytes and #bytes <= 65536 and '}\n' .. bytes or '}')
  local sent = 0
  for listener in string.gmatch(watchers, '[^ ]+') do
    if sent == 8 then
      return
    end
    sent = sent + 1
    if #listener <= 64 then
      redis.pcall('PUBLISH', base .. 'done:' .. listener, message)
    end
  end
end
