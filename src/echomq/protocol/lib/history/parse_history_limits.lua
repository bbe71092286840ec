-- Parse the limits on how many records of completed jobs a queue keeps. They are the field `history` of the queue's
-- retention policy, `<max jobs> <max bytes> <max age in ms>`. Returns the three numbers, or nil if `text` is malformed.
local function parse_history_limits(text)
  local jobs, bytes, age = string.match(text, '^([1-9]%d*) ([1-9]%d*) ([1-9]%d*)$')
  if not jobs or math.max(#jobs, #bytes, #age) > 16 then
    return nil
  end
  return tonumber(jobs), tonumber(bytes), tonumber(age)
end
