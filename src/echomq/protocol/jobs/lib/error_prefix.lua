-- Return the part of an error before the first colon, such as `cancelled` or `expired`.
local function error_prefix(reason)
  return string.match(reason or '', '^[^:]*')
end
