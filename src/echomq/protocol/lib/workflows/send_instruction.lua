-- A workflow's jobs can run in other queues, which may be on other servers. A script therefore cannot enqueue or cancel
-- such a job itself. send_instruction appends the request, an *instruction*, to the list `workflows:dispatch:<target>`.
-- A client later gets the list from `pump`, and passes it to `deliver` on the target queue.
--
-- A delivery can be repeated, so instructions are numbered and the target ignores numbers that it has seen. The hash
-- `workflows:sent` has the number of the first instruction in each list. Whenever an empty list gets an instruction,
-- that number is raised to the time in microseconds, so that numbers are not reused after this queue has lost its data.
--@use try_read
--@use format_int
local function first_sequence(base, target)
  local text = redis.call('HGET', base .. 'workflows:sent', target) or ''
  return #text <= 16 and string.find(text, '^%d+$') and tonumber(text) or 0
end

-- Keep the latest entries that cannot be delivered, for an operator to look at.
local function reject_entry(base, entry)
  redis.call('LPUSH', base .. 'flow:rejected', entry)
  redis.call('LTRIM', base .. 'flow:rejected', 0, 99)
end

local function send_instruction(base, target, instruction, now)
  local list_key = base .. 'workflows:dispatch:' .. target
  -- An instruction cannot be delivered if the target is not a valid queue name, or if its list is corrupt.
  local length = #target <= 128 and string.find(target, '^[%w._-]+$') and try_read('LLEN', list_key)
  if not length then
    reject_entry(base, instruction)
    return
  end
  -- A `check` asks whether a job still exists. Checks are sent periodically, and would pile up while the target is
  -- unavailable.
  if length >= 10000 and string.sub(instruction, 1, 6) == 'check\0' then
    return
  end
  if length == 0 then
    redis.call('HSET', base .. 'workflows:sent', target, format_int(math.max(first_sequence(base, target), now * 1000)))
    redis.call('ZADD', base .. 'workflows:targets', 0, target)
  end
  redis.call('RPUSH', list_key, instruction)
end
