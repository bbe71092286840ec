-- tell_watchers(base, watchers, event, id, attempts, at, bytes): tell the listeners of a job how it ended, at most once
-- ("Watchers" in docs/wire.md).
--
-- `watchers` is the row's field. `attempts` and `at`, when it was completed, may be nil, and so may `bytes`, the result or
-- the error: nobody is sent more of it than 64 KiB. Everything is written by then, so what this user may not publish is
-- lost. An id that would have to be spelled in JSON is none of ours.
--@use counted
local function tell_watchers(base, watchers, event, id, attempts, at, bytes)
  if string.find(id, '[^0-9A-Za-z]') then
    return
  end
  local message = '{"event":"' .. event .. '","job":"' .. id .. '"'
  if attempts then
    message = message .. ',"attempts":' .. (counted(attempts) and attempts or '0')
  end
  if at then
    message = message .. string.format(',"completed_at":%.0f', at)
  end
  message = message .. (bytes and #bytes <= 65536 and '}\n' .. bytes or '}')
  local told = 0
  for listener in string.gmatch(watchers, '[^ ]+') do
    if told == 8 then
      return
    end
    told = told + 1
    if #listener <= 64 then
      redis.pcall('PUBLISH', base .. 'done:' .. listener, message)
    end
  end
end
