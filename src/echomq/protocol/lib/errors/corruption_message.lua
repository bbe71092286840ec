-- Return the message of an error that `pcall` has caught, if it reports a corrupt key. Raise any other error again, so
-- that a bug or a missing permission is not mistaken for corruption.
local function corruption_message(caught)
  local message = type(caught) == 'table' and caught.err or tostring(caught) -- The form depends on the server.
  if string.find(message, '^WRONGTYPE ') or string.find(message, '^ERR the field .* is not a valid ') then
    return message
  end
  local has_error_code = string.find(message, '^%u+ ')
  error(has_error_code and { err = message } or caught, 0)
end
