-- Validate the keys that make_ready will write, and raise if one is corrupt. Returns the lane, or nil for the flat set.
--@use load_lane
--@use load_wake_length
--@use read_key
local function load_destination(base, group)
  if group then
    return load_lane(base, group)
  end
  read_key('ZCARD', base .. 'pending') -- type check
  load_wake_length(base)
  return nil
end
