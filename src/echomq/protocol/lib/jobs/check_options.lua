-- Return the table for create_job, given the optional arguments `max_attempts` and `options`. Raises if one is invalid.
--@use parse_int
local function check_options(max_attempts, text)
  local options, priority = { priority = 0, max_attempts = false }, text or ''
  if priority ~= '' and string.find(text, '\n', 1, true) then
    --@use parse_options
    options, priority = parse_options(text), string.match(text, '^[^\n]*')
  end
  options.max_attempts = (max_attempts or '') ~= '' and parse_int('max_attempts', max_attempts, 1, 999999999999999)
  options.priority = priority ~= '' and parse_int('priority', priority, -100, 100) or 0
  return options
end
