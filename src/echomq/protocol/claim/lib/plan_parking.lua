-- Return when the next lease expires, or the next job or schedule is due. Call this before the writes.
--
-- `deadline` is that of the leases about to be written, or nil. Schedules overdue by more than a minute are ignored, so
-- one that cannot be fired does not make every worker spin. So are schedule keys of the wrong type. `is_plain` means
-- that there are no such keys.
local function find_next_due(base, active_key, deadline, now, is_plain)
  local call = redis.call
  local due, expiry = math.huge, tonumber(call('ZRANGE', active_key, '0', '0', 'WITHSCORES')[2] or 'inf')
  if not is_plain and call('EXISTS', base .. 'schedule', base .. 'schedules', base .. 'repeat') > 0 then
    due = tonumber(call('ZRANGE', base .. 'schedule', '0', '0', 'WITHSCORES')[2] or 'inf')
    for _, name in ipairs({ 'schedules', 'repeat' }) do
      local found = redis.pcall('ZRANGE', base .. name, now - 60000, 'inf', 'BYSCORE', 'LIMIT', '0', '1', 'WITHSCORES')
      due = math.min(due, tonumber(found[2] or 'inf'))
    end
  end
  return math.min(due, expiry, deadline or due)
end

-- Decide how long an idle worker may park (block until it is woken) if something is due at `due_ms`. Returns 1 if that
-- time has come or else 0, and the wait in ms.
--
-- Only one worker has to wake for it. The key `watch`, whose value is `watching`, names it as `<name> <time>`.
-- `timekeeper` is the caller's name. If the caller takes the role, this also returns the time and the key's new value.
local function plan_parking(watching, due_ms, timekeeper, now, max_park_ms)
  local next_ms = math.ceil(due_ms)
  if next_ms <= now then
    return 1, 0
  elseif next_ms - now > max_park_ms then
    return 0, max_park_ms
  elseif not timekeeper then
    return 0, next_ms - now
  end
  -- A malformed or expired value means there is no timekeeper.
  local name, until_text = string.match(watching or '', '^(%S+) (%d+)$')
  local until_ms = tonumber(until_text)
  if name and name ~= timekeeper and until_ms > now and until_ms <= next_ms then
    return 0, max_park_ms
  end
  return 0, next_ms - now, next_ms, string.format('%s %.0f', timekeeper, next_ms)
end
