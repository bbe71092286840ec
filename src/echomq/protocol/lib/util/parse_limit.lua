-- Parse a batch size argument and clamp it to 1000, because a script blocks the server. Empty means the default.
--@use parse_int
local function parse_limit(name, text, default)
  if not text or text == '' then
    return default
  end
  return math.min(parse_int(name, text, 1), 1000)
end
