-- Prepare a change to the row's `undo` field, which lists the steps to undo if the job fails, and return a function
-- that writes it. `1 3?` means that the step with the number 1 has finished, and that 3 has begun but has no outcome
-- yet.
--
-- `begin` adds the step `name` with a `?`, `undoable` moves it to the end without one, and the other changes remove it.
-- `irreversible` also removes all finished steps. Repeating a change has no further effect. A step's number is that of
-- its record `step:<name><tab>undo`. For `begin`, that is not stored yet, so the number comes from its `header`.
-- Returns nil if a failover has lost that record.
local UNDO_CHANGES = { begin = true, undoable = true, irreversible = true, failed = true, undone = true }

local function plan_undo(job_key, name, header, change)
  local declared, list =
    unpack(redis.call('HMGET', job_key, 'step:' .. string.match(name, '^[^\t]*') .. '\tundo', 'undo'))
  local number = string.match(change == 'begin' and header or declared or '', '^%d+')
  if not UNDO_CHANGES[change] then
    error({ err = 'ERR undo must be begin, undoable, irreversible, failed or undone' })
  elseif not number then
    return nil
  end
  local is_pivot = change == 'irreversible' and string.find(' ' .. (list or ''), ' ' .. number .. '?', 1, true)
  local kept = {}
  for other, in_progress in string.gmatch(list or '', '(%d+)(%??)') do
    if other ~= number and not (is_pivot and in_progress == '') then
      kept[#kept + 1] = other .. in_progress
    end
  end
  kept[#kept + 1] = (change == 'begin' and number .. '?') or (change == 'undoable' and number) or nil
  return function()
    if #kept > 0 then
      redis.call('HSET', job_key, 'undo', table.concat(kept, ' '))
    else
      redis.call('HDEL', job_key, 'undo')
    end
    if change == 'undone' then
      redis.call('HSET', job_key, 'stage', 'compensated')
    end
  end
end
