-- to_utf8 makes a string safe to publish in a JSON event, by replacing each byte that is not valid UTF-8 with U+FFFD.
-- cjson passes invalid bytes through unchanged, and a subscriber with a strict JSON parser would drop the event.
--
-- utf8_pattern returns the pattern of a valid sequence that starts with `byte`, or nil if no sequence can start with
-- it. The narrower ranges after 224, 237, 240 and 244 exclude overlong forms, surrogates and values above U+10FFFF.
local function utf8_pattern(byte)
  if byte < 128 then
    return '^[%z\1-\127]+'
  elseif byte < 194 or byte > 244 then
    return nil
  elseif byte < 224 then
    return '^.[\128-\191]'
  elseif byte < 240 then
    return byte == 224 and '^.[\160-\191][\128-\191]'
      or byte == 237 and '^.[\128-\159][\128-\191]'
      or '^.[\128-\191][\128-\191]'
  end
  return byte == 240 and '^.[\144-\191][\128-\191][\128-\191]'
    or byte == 244 and '^.[\128-\143][\128-\191][\128-\191]'
    or '^.[\128-\191][\128-\191][\128-\191]'
end

local function to_utf8(bytes)
  if not string.find(bytes, '[\128-\255]') then
    return bytes
  end
  local parts, pos = {}, 1
  while pos <= #bytes do
    local pattern = utf8_pattern(string.byte(bytes, pos))
    -- Without a pattern, match the whole run of bytes that cannot start a sequence.
    local _, last = string.find(bytes, pattern or '^[\128-\193\245-\255]+', pos)
    if pattern and last then
      parts[#parts + 1] = string.sub(bytes, pos, last)
    else
      last = last or pos
      parts[#parts + 1] = string.rep('\239\191\189', last - pos + 1)
    end
    pos = last + 1
  end
  return table.concat(parts)
end
