-- check_clock: Read the server's clock, and optionally record that it has jumped.
--
-- Keys:
--   base        the queue's key prefix
-- Args:
--   [total]     `total` from the reply that showed the jump
--   [jump_ms]   how far the clock has jumped; negative if it went back, or 0 if the caller only doubts it
--   [lease_ms]  the caller's lease duration
-- Reply:
--   `[now, total, suspended, last_at, last_jump]`: `suspended` is 1 while nothing may be purged
--
-- A script cannot tell a jump of the clock from a period without calls. Workers therefore call this periodically
-- without arguments, and compare `now` with their own clocks. A worker that sees a jump calls again with the arguments.
--
-- `total` is the sum of all recorded jumps. `last_at` is the time at which the latest jump was recorded, and
-- `last_jump` is its size. Both are 0 if no jump has been recorded. A jump is only recorded if the caller's `total` is
-- still current, so a jump that many workers report counts once.
--
-- Recording a jump suspends *purging*, the deletion of old records, for an hour. It also moves up to 10,000 leases of
-- running jobs along with the clock. A caller that cannot tell which clock is wrong reports a *doubt*. A doubt only
-- suspends purging, and at most once a day, so that a lasting skew cannot stop purging for good.
--@use now_ms
--@use parse_int
--@use format_int
--@use call_in_chunks
--@use read_key

local HOUR_MS = 3600000

local call, now, clock_key, active_key = redis.call, now_ms(), base_key .. 'clock', base_key .. 'active'
local stored_total, stored_until, stored_at, stored_jump =
  unpack(read_key('HMGET', clock_key, 'total', 'until', 'last_at', 'last_jump'))
local last_at, last_jump = tonumber(stored_at or '') or 0, tonumber(stored_jump or '') or 0
local sum, suspended_until = tonumber(stored_total or '') or 0, tonumber(stored_until or '') or 0

-- Return `{deadline, id, ...}` with new deadlines for the leases that were granted before the jump. Every new deadline
-- is at least one lease from now, so that the job's worker has time to renew it.
local function plan_leases(jump, lease)
  local from = jump > 0 and '-inf' or format_int(now - jump - 60000)
  local to = jump > 0 and format_int(now + lease) or '+inf'
  local found, moved = read_key('ZRANGE', active_key, from, to, 'BYSCORE', 'LIMIT', 0, 10000, 'WITHSCORES'), {}
  for i = 1, #found, 2 do
    local deadline = tonumber(found[i + 1])
    local is_renewed = jump > 0 and deadline > now
    moved[i], moved[i + 1] = format_int(math.max(is_renewed and 0 or deadline + jump, now + lease)), found[i]
  end
  return moved
end

-- A suspension that ends over an hour from now was stored before the clock went back. Restart it from now.
local suspends, leases = suspended_until > now + HOUR_MS, {}
if lease_ms then
  local sign, size = string.match(jump_ms, '^(%-?)(.*)$')
  local jump, lease = parse_int('jump_ms', size, 0) * (sign == '' and 1 or -1), parse_int('lease_ms', lease_ms, 1)
  if jump == 0 then
    suspends = suspends or now > suspended_until + 23 * HOUR_MS
  elseif tonumber(total) == sum then
    suspends, leases = true, plan_leases(jump, lease)
    sum, last_at, last_jump = sum + jump, now, jump
  end
end
if suspends then
  suspended_until = now + HOUR_MS
  -- A deletion is allowed at maxmemory, and so is every write after the first.
  call('HDEL', clock_key, 'until')
  call(
    'HSET',
    clock_key,
    'total',
    format_int(sum),
    'until',
    format_int(suspended_until),
    'last_at',
    format_int(last_at),
    'last_jump',
    format_int(last_jump)
  )
  call_in_chunks('ZADD', active_key, leases)
end
return { now, sum, now < suspended_until and 1 or 0, last_at, last_jump }
