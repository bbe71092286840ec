-- Classify the error reply of a `redis.pcall` that tried to read a job's hash. Returns true for WRONGTYPE, which means
-- that this one job is corrupt.
--
-- Any other error is raised. Otherwise an ACL error, for example, would make a batch treat every job as corrupt.
local function is_wrong_type(row)
  if string.sub(row.err, 1, 9) ~= 'WRONGTYPE' then
    error(row)
  end
  return true
end
