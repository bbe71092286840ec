-- Return `<duration> <due>`, which scripts store beside a due time that they have computed from a duration. If the
-- server's clock goes back, `rewind_times` uses it to correct the due time: a job with a five-minute delay is then due
-- in at most five minutes.
--
-- The text never has to be cleared, because it only applies while the stored due time equals `due`.
local function format_delay(duration, due)
  return string.format('%.0f %.0f', duration, due)
end
