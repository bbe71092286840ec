-- Return the id of the job that holds a unique key, and whether that job is still waiting for its first attempt.
--
-- The key only names a job, and the job's state decides. No transition that ends a job has to release the key, so it
-- cannot be left behind by a crash or by another implementation.
--
-- A key of the wrong type is free.
--@use try_read
local function is_queued(base, id, group)
  for _, name in ipairs({ group and 'g:' .. group .. ':pending' or 'pending', 'active', 'schedule', 'pending' }) do
    if type(redis.pcall('ZSCORE', base .. name, id)) == 'string' then
      return true
    end
  end
  return false
end

local function find_holder(base, did, rule)
  local key = base .. 'de:' .. did
  local id = try_read('GET', key)
  if not id then
    return nil
  end
  local row = redis.pcall('HMGET', base .. 'job:' .. id, 'attempts', 'state', 'group', 'blocked_by', 'unstarted_claims')
  if row.err or (row[1] and row[2] ~= 'awaiting_children' and not is_queued(base, id, row[3])) then
    return nil -- The job is corrupt, dead or orphaned.
  end
  local is_fresh = row[1] == '0' or (row[4] and row[2] ~= 'active' and row[1] == row[5]) -- A gate has kept it waiting.
  if is_fresh or (row[1] and rule == 'finished') or try_read('GET', key .. ':period') == id then
    return id, is_fresh
  end
  return nil
end
