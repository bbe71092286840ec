-- Return the entry for `flow:outbox`, the list of undelivered reports to flow parents, for a child that has failed.
-- The policy 'fp' fails the parent, and 'id' ignores the failure. For a cancelled child, 'id' becomes 'ic', which only
-- a workflow treats differently.
local function failure_entry(queue, parent, child, policy, reason, is_cancelled)
  policy = is_cancelled and policy == 'id' and 'ic' or policy
  return table.concat({ '', 'fail', queue, parent, child, policy, reason }, '\0')
end
