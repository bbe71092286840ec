-- Parse a stored `priority` field. A missing or invalid one is 0, so that it never keeps a job from running.
--
-- A job's score in its ready set is `0 - priority`. The unary minus would turn 0 into the score "-0".
--@use parse_counter
local function parse_priority(text)
  local priority = text and parse_counter(text)
  return priority and math.abs(priority) <= 100 and priority or 0
end
