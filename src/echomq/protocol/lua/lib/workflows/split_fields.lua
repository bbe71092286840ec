-- Split a string at NUL bytes into `count` fields, of which the last takes the rest. Returns nil if there are fewer.
local function split_fields(text, count)
  local fields, from = {}, 1
  for i = 1, count - 1 do
    local at = string.find(text, '\0', from, true)
    if not at then
      return nil
    end
    fields[i], from = string.sub(text, from, at - 1), at + 1
  end
  fields[count] = string.sub(text, from)
  return fields
end
