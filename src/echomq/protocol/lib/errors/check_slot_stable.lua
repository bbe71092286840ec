-- Return an error reply if the slot of `key` is split between two cluster nodes, and nil otherwise.
--
-- On the source, touching a missing key aborts a script, possibly after a write. On the target, a key that has not
-- arrived yet reads as deleted. Both reject a command on several keys of which one is missing, such as this probe.
local function check_slot_stable(key)
  local absent_key = key .. ' '
  local probe = redis.pcall('EXISTS', key, absent_key)
  if type(probe) ~= 'table' then
    return nil
  end
  -- The server's message has no error code and depends on its version, so rule out the other causes.
  local forbids_undeclared = string.find(probe.err, 'undeclared key') and not string.find(probe.err, 'rehashing')
  if forbids_undeclared or not redis.acl_check_cmd('EXISTS', key, absent_key) then
    return probe
  end
  return redis.error_reply("TRYAGAIN the queue's slot is migrating or is on another node; no changes were made")
end
