-- Return a TRYAGAIN error reply while Redis Cluster is migrating the hash slot of `key`, and nil otherwise. Every
-- script begins with this check, except on a standalone server.
--
-- During a migration, a queue's keys are split between two nodes. On the source node, touching a missing key aborts a
-- script, possibly after a write. On the target node, a key that has not arrived yet reads as deleted.
--
-- Both nodes reject a command on several keys if one of the keys is missing. The probe is such a command: it names
-- `key` and a key in the same slot that never exists.
local function check_slot_stable(key)
  local absent_key = key .. ' '
  local probe = redis.pcall('EXISTS', key, absent_key)
  if type(probe) ~= 'table' then
    return nil
  end
  -- The server's message has no error code and depends on its version. Rule out the other two causes of a failed probe:
  -- a server that forbids undeclared keys, and an ACL that forbids the command.
  local forbids_undeclared = string.find(probe.err, 'undeclared key') and not string.find(probe.err, 'rehashing')
  if forbids_undeclared or not redis.acl_check_cmd('EXISTS', key, absent_key) then
    return probe
  end
  return redis.error_reply("TRYAGAIN the queue's slot is migrating or is on another node; no changes were made")
end
