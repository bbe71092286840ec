-- Parse the `priority` field of a job, -100 to 100. A missing or invalid value is 0, so that it never keeps a job from
-- running. Despite its name, parse_counter accepts negative integers.
--
-- Callers use `0 - priority` as the job's score among the ready jobs, so that higher priorities sort first. They avoid
-- the unary minus, which would turn 0 into the score "-0".
--@use parse_counter
local function parse_priority(text)
  local priority = text and parse_counter(text)
  return priority and math.abs(priority) <= 100 and priority or 0
end
