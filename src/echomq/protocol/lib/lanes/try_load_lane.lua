-- Like load_lane, but return nil and the error message if the lane is corrupt. This is for `repair`, and for scripts
-- that only learn of a lane after their first write. Failing then would leave their work half done.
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
