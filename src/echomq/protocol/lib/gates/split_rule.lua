-- A rule is `<concurrency>|<rate>|<mode>`, where any part may be empty. The mode is `paused`, or `block` or `skip` for
-- an ordered gate. In `gate_rules`, a declared rule is followed by `|<time of its last declaration>`.
--@use parse_counter
local function split_rule(text)
  local concurrency, rate, mode, declared_at = string.match(text or '', '^(%d*)|([%d ]*)|(%l*)|?(%d*)$')
  return concurrency, rate, mode, declared_at and parse_counter(declared_at)
end
