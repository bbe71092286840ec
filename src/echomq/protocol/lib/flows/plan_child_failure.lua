-- Validate the flow parent of a job that is about to fail. `job` has `parent`, `parent_queue` and `parent_policy`.
--
-- Returns a function that reports the failure, or nil if there is no parent, and an error message if it is corrupt.
--@use load_parent
--@use child_died
local function plan_child_failure(base, id, job, now)
  if not job.parent then
    return nil
  end
  local parent, corruption = load_parent(base, job.parent, job.parent_queue)
  return function(cause, is_cancelled)
    if parent and (parent.queue or parent.id ~= id) then -- A corrupt row may name itself.
      -- The policy 'id' ignores the failure, and 'fp' fails the parent.
      child_died(base, parent, id, job.parent_policy == 'id' and 'id' or 'fp', cause, now, is_cancelled)
    end
  end,
    corruption
end
