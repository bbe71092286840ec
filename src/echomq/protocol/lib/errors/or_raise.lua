-- Unwrap a (value, error message) pair, aborting the script on an error. Only call this before the first write.
local function or_raise(value, message)
  if message then
    error({ err = message })
  end
  return value
end
