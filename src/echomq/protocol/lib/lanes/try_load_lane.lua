-- Load the lane of `group`, its ready jobs with their counts and limits, without failing the script if a key is
-- corrupt. Returns the table from load_lane, or nil and the error message.
--
-- This is for `repair`, and for scripts that only learn of a lane after their first write. A script cannot roll back,
-- so failing then would leave its work half done.
--@use load_lane
local function try_load_lane(base, group)
  local is_loaded, result = pcall(function()
    return load_lane(base, group)
  end)
  if is_loaded then
    return result
  end
  --@use corruption_message
  return nil, corruption_message(result)
end
