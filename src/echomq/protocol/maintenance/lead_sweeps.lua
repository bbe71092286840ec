-- lead_sweeps: Elect one of several interchangeable workers to do the periodic maintenance of their queues.
--
-- Keys:
--   leader  the leader's id, which expires with its term (string)
-- Args:
--   id      worker id
--   ttl_ms  length of the term, at most an hour; 0 ends the caller's term
-- Reply:
--   `1`: the caller leads
--   `0`: it does not
--
-- The leader calls this again to renew its term. Maintenance is safe to run in several workers at once, so the election
-- only saves work, and it does no harm if the server evicts the key.
--@use parse_int
--@use format_int
--@use read_key

local ttl = parse_int('ttl_ms', ttl_ms, 0, 3600000)
if (read_key('GET', leader_key) or id) ~= id then
  if ttl > 0 then -- If the clock has gone back, a dead leader's term would last that much longer.
    redis.call('PEXPIRE', leader_key, format_int(ttl), 'LT')
  end
  return 0
end
redis.call('DEL', leader_key) -- It is allowed at maxmemory, and so is every write after the first.
if ttl == 0 then
  return 0
end
redis.call('SET', leader_key, id, 'PX', format_int(ttl))
return 1
