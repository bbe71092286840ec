-- Return the flow outbox entry that reports the failure of a child.
local function failure_entry(queue, parent, child, policy, reason)
  return table.concat({ '', 'fail', queue, parent, child, policy, reason }, '\0')
end
