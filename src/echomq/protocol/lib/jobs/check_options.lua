-- Validate the optional arguments `max_attempts` and `options` (here `text`) of a script that enqueues a job. Returns
-- them as the table that create_job takes, or raises if the attempt limit or the priority is invalid.
--
-- The first line of `text` is the priority, and any further lines are `<name> <value>`, as in "5\ntags a b". Most jobs
-- have no further lines, so the parser for those is only included where it is needed.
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
