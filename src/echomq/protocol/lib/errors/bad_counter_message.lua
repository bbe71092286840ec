-- Return the error message for a hash field that should hold an integer but does not, such as a job's `attempts`.
--
-- corruption_message recognizes corrupt data by this wording.
local function bad_counter_message(key, field)
  return 'ERR the field ' .. field .. ' of ' .. key .. ' is not a valid integer'
end
