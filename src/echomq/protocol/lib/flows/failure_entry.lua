-- Encode the report that a child job has failed, for its flow parent: the job or workflow that waits for the child. The
-- caller queues the report in the list `flow:outbox`, from which `pump` delivers it.
--
-- The fields are joined by NUL. The empty first field distinguishes a failure from a completion, which starts with the
-- parent's queue.
--
-- The policy 'fp' fails the parent, and 'id' ignores the failure. For a cancelled child, 'id' becomes 'ic', so that a
-- workflow can mark its node as cancelled. Other parents treat 'ic' like 'id'.
local function failure_entry(queue, parent, child, policy, reason, is_cancelled)
  policy = is_cancelled and policy == 'id' and 'ic' or policy
  return table.concat({ '', 'fail', queue, parent, child, policy, reason }, '\0')
end
