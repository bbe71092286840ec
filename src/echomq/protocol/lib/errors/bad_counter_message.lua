-- Return the error message for a hash field that is not a valid counter.
local function bad_counter_message(key, field)
  return 'ERR the field ' .. field .. ' of ' .. key .. ' is not a valid integer'
end
