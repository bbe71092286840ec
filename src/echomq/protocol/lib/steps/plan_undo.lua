-- A job's durable steps can have *undos*, which roll the steps back if the job fails. The field `undo` of the job's
-- hash lists the steps to roll back by number. `1 3?` means that step 1 has finished, and that step 3 has begun but has
-- no outcome yet. `save_step` calls plan_undo to prepare one `change` to that list, for the step `name`:
--
--   begin           The step is about to be called. Add its number with a `?`.
--   undoable        The step has finished. Move its number to the end, without the `?`.
--   irreversible    A step that cannot be undone has finished. Remove it, and all finished steps.
--   failed, undone  The step has failed, or its undo has run. Remove it.
--
-- Returns a function that writes the list. Repeating a change has no further effect.
--
-- A step's number is the start of the record `step:<name><tab>undo`. For `begin`, that record is not stored yet, so the
-- number comes from `header`, the text that is about to be stored. Returns nil if a failover has lost the record.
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
  -- Only clear the finished steps while this step still has its `?`. A repeated request must not clear later steps.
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
