-- Return the id of the job that holds the unique key `did` (deduplication id), and whether that job has yet to start.
-- An enqueue with a held key is a duplicate. Returns nil if the key is free.
--
-- A job holds its key until it starts, or until it ends if `rule` is 'finished'. A key with a period is also held until
-- the period ends, even after the job has completed. A dead job never holds its key.
--
-- The string `de:<did>` only names the last job that acquired the key, and that job's state decides whether the key is
-- held. No script that ends a job has to release the key, so a crash or another implementation cannot leave it held.
--
-- With encryption, `did` can be two names joined by `+`. The key is held if either name is.
--@use read_fields
--@use now_ms
--@use read_key
-- `<key>:period` is `<id> <duration> <end>`.
local function is_in_period(key, id)
  local holder, ends_at = string.match(read_key('GET', key .. ':period') or '', '^(%S+) .-(%d+)$')
  return holder == id and tonumber(ends_at) > now_ms()
end

-- Return whether the job is ready, active or delayed. `pending` is checked again at the end, because other clients may
-- put a job there even if it has a group.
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
  -- The job has yet to start if it was never claimed, or if workers returned all its claims without starting it.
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
