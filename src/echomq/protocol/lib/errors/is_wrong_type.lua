-- Return true for a WRONGTYPE error reply and re-raise any other error.
--
-- Otherwise an ACL error, for example, would make a batch treat every job as corrupt.
local function is_wrong_type(row)
  if string.sub(row.err, 1, 9) ~= 'WRONGTYPE' then
    error(row)
  end
  return true
end
