-- lead_sweeps: Become or remain the worker that sweeps the queues of a group of interchangeable workers.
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
-- This only saves work, so the key may be evicted. Unlike that of `campaign`, it does not outlive its workers.
--@use parse_int
--@use format_int

local ttl = parse_int('ttl_ms', ttl_ms, 0, 3600000)
if (redis.call('GET', leader_key) or id) ~= id then
  return 0
end
redis.call('DEL', leader_key) -- It is allowed at maxmemory, and so is every write after the first.
if ttl == 0 then
  return 0
end
redis.call('SET', leader_key, id, 'PX', format_int(ttl))
return 1
