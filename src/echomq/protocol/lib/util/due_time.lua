-- Return the due time in Unix ms. Mode `in` is a delay on the server clock; `at` is a timestamp.
--@use now_ms
--@use parse_int
local function due_time(mode, value)
  if mode == 'in' then
    return now_ms() + parse_int('the delay in ms', value, 0)
  end
  return parse_int('the instant in ms', value, 0)
end
