-- Given a gate whose key is the pair `<preferred>+<other>`, return the name for a job to use, and then the other one.
-- Any other gate is returned as it is. It cannot fail.
--
-- A name that has a running job, a bucket or a line of started jobs wins, so only one of the two ever has those. Between
-- two lines the newer wins, because the older one can only have dead jobs that were retried. Failing those, a job
-- without a reservation goes where others wait, so that it cannot pass them. One with a reservation takes the preferred
-- name, and the blocked jobs follow it as they ask again.
--@use try_read
local function pick_gate(base, gate, id)
  local limit, preferred, other, lane = string.match(gate, '^([^:]+:)(%x+)%+(%x+)(.*)$')
  if not limit then
    return gate
  end
  preferred, other = limit .. preferred .. lane, limit .. other .. lane
  local holders = base .. 'gate:holders:'
  local is_holder = try_read('ZSCORE', holders .. preferred, id) or try_read('ZSCORE', holders .. other, id)
  local function rank(name)
    local last = tonumber((try_read('ZRANGE', base .. 'gate:line:' .. name, -1, -1, 'WITHSCORES') or {})[2] or 0)
    local is_running = (try_read('ZCOUNT', holders .. name, 0, 0) or 0) > 0
    if last < 0 or is_running or try_read('GET', base .. 'gate:bucket:' .. name) then
      return math.huge
    end
    local has_jobs_ahead = not is_holder and redis.call('EXISTS', holders .. name, base .. 'gate:waiting:' .. name) > 0
    return math.max(last, has_jobs_ahead and 1 or 0)
  end
  if rank(other) > rank(preferred) then
    return other, preferred
  end
  return preferred, other
end
