-- Return the gate at which a job has waited, and 'blocked' or 'unblocked'. `job` has the field `wait`.
--
-- This outlasts claims: an unblocked job keeps its place until `admit` has seen it.
--@use read_wait
local function wait_gate(job)
  local reason, gate = read_wait(job, 'any')
  if reason == 'blocked' or reason == 'unblocked' then
    return gate, reason
  end
  return nil
end
