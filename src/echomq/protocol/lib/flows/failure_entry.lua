-- Return the entry for `flow:outbox`, the list of undelivered reports to flow parents, for a child that has failed.
local function failure_entry(queue, parent, child, policy, reason)
  return table.concat({ '', 'fail', queue, parent, child, policy, reason }, '\0')
end
