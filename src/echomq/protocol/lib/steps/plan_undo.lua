-- Prepare a change to the row's list of outstanding undos, and return a function that writes it. `header` is that of
-- the record `name`, which is stored along with it. Repeating a change has no further effect.
local UNDO_CHANGES = { begin = true, undoable = true, irreversible = true, failed = true, undone = true }

local function plan_undo(job_key, name, header, change)
  local declared, list = unpack(redis.call('HMGET', job_key, 'step:' .. string.match(name, '^[^\t]*') .. '\tundo', 'undo'))
  local number = string.match(change == 'begin' and header or declared or '', '^%d+')
  if not (number and UNDO_CHANGES[change]) then
    error({ err = 'ERR undo must be begin, or else undoable, irreversible, failed or undone after that' })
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
