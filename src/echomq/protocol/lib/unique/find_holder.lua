-- Return the id of the job that holds the unique key `did`, and whether that job has yet to start. A job holds its key
-- until it starts, or with the rule 'finished' until it ends. If the key has a period, it is also held during that.
--
-- The key only names a job, and the job's state decides. No transition that ends a job has to release the key, so it
-- cannot be left behind by a crash or by another implementation.
--
-- With encryption, `did` can be two names joined by `+`, and is held if either is.
--@use read_fields
--@use now_ms
--@use read_key
local function is_in_period(key, id)
  local holder, ends_at = string.match(read_key('GET', key .. ':period') or '', '^(%S+) .-(%d+)$')
  return holder == id and tonumber(ends_at) > now_ms()
end

local function is_queued(base, id, group)
  for _, name in ipairs({ group and 'g:' .. group .. ':pending' or 'pending', 'active', 'schedule', 'pending' }) do
    if read_key('ZSCORE', base .. name, id) then
      return true
    end
  end
  return false
end

local function find_holder_of(base, key, rule)
  local id = read_key('GET', key)
  if not id then
    return nil
  end
  local job, corruption = read_fields(base .. 'job:' .. id, 'attempts', 'state', 'group', 'unstarted_claims')
  if corruption or (job.attempts and job.state ~= 'awaiting_children' and not is_queued(base, id, job.group)) then
    return nil -- The job is corrupt, dead or orphaned.
  end
  local is_fresh = job.attempts == '0' or (job.state ~= 'active' and job.attempts == (job.unstarted_claims or '0'))
  if is_fresh or (job.attempts and rule == 'finished') or is_in_period(key, id) then
    return id, is_fresh
  end
  return nil
end

local function find_holder(base, did, rule)
  for name in string.gmatch(did, '[^+]+') do
    local id, is_fresh = find_holder_of(base, base .. 'de:' .. name, rule)
    if id then
      return id, is_fresh
    end
  end
  return nil
end
