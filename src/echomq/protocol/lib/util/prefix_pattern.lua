-- Return a SCAN pattern that matches a literal key prefix.
local function prefix_pattern(prefix)
  return string.gsub(prefix, '[%*%?%[%]\\]', '\\%0') .. '*'
end
