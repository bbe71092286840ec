-- Return the entry for `flow:outbox`, the list of undelivered reports to flow parents, that says that a child has failed.
local function failure_entry(queue, parent, child, policy, reason)
  return table.concat({ '', 'fail', queue, parent, child, policy, reason }, '\0')
end
