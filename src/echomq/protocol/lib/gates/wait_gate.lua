-- Return the gate at which a job has waited, and 'blocked' or 'unblocked'. `job` has the field `wait`.
--
-- The record of an earlier attempt counts too, because an unblocked job is claimed before it asks its gate again.
--@use read_wait
local function wait_gate(job)
  local reason, gate = read_wait(job, 'any')
  if reason == 'blocked' or reason == 'unblocked' then
    return gate, reason
  end
  return nil
end
