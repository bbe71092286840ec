-- Return `[ends_at, by]` of a gate's pause, for a reply. `ends_at` is empty if the pause lasts until it is resumed.
local function describe_gate_pause(pause)
  return { pause.ends_at < math.huge and pause.ends_at or '', pause.by }
end
