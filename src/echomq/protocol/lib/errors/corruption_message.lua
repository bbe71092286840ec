-- Some scripts have to continue when one key is corrupt, so they read that key inside `pcall`. Given the error that
-- `pcall` has caught, return its message if it reports a wrong type or a malformed field.
--
-- Any other error is raised again, so that a bug or a missing permission is not mistaken for corruption.
local function corruption_message(caught)
  local message = type(caught) == 'table' and caught.err or tostring(caught) -- The form depends on the server.
  if string.find(message, '^WRONGTYPE ') or string.find(message, '^ERR the field .* is not a valid ') then
    return message
  end
  local has_error_code = string.find(message, '^%u+ ')
  error(has_error_code and { err = message } or caught, 0)
end
