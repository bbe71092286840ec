-- Parse a SCAN cursor; empty means the start. Redis 7.0 accepts `-1` and ends the scan early, so validate it here.
local function parse_cursor(text)
  if not text or text == '' then
    return '0'
  end
  if string.find(text, '^%d+$') and #text <= 20 then
    return text
  end
  error({ err = 'ERR the cursor must be empty or come from the previous call' })
end
