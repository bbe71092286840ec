-- Given a gate whose key is the pair `<preferred>+<other>`, return the name to use, and then the other one. Any other
-- gate is returned as it is. It cannot fail.
--
-- A name that has a running job, a bucket or a line of started jobs wins, so only one of the two ever has those. Between
-- two lines the newer wins, because the older one can only have dead jobs that were retried. Blocked jobs do not count:
-- they ask again, and so move over.
--@use try_read
local function pick_gate(base, gate)
  local limit, preferred, other, lane = string.match(gate, '^([^:]+:)(%x+)%+(%x+)(.*)$')
  if not limit then
    return gate
  end
  local function rank(name)
    local last = tonumber((try_read('ZRANGE', base .. 'gate:line:' .. name, -1, -1, 'WITHSCORES') or {})[2] or 0)
    local is_running = (try_read('ZCOUNT', base .. 'gate:holders:' .. name, 0, 0) or 0) > 0
    return (last < 0 or is_running or try_read('GET', base .. 'gate:bucket:' .. name)) and math.huge or last
  end
  preferred, other = limit .. preferred .. lane, limit .. other .. lane
  if rank(other) > rank(preferred) then
    return other, preferred
  end
  return preferred, other
end
