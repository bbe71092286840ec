-- Return the first time after `now` that is a multiple of `every` away from `phase`.
local function first_tick(phase, every, now)
  return now - (now - phase) % every + every
end
