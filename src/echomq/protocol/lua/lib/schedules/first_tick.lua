-- first_tick(phase, every, now): the first instant later than now that lies whole periods from the phase.
local function first_tick(phase, every, now)
  return now - (now - phase) % every + every
end
