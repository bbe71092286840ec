-- Release the unique key and the gates of a job that is being discarded. Call this before delete_job.
--
-- A unique key with a period outlasts a completed job, and could not tell that this one never ran. Corrupt keys are
-- left alone. `job` has the row's `attempts`, `unique`, `gate` and `wait`.
--@use wait_gate
local function release_key_and_gates(base, id, job)
  for _, gate in ipairs({ job.gate or false, wait_gate(job) or false }) do
    if gate then
      --@use leave_gate
      leave_gate(base, gate, id)
    end
  end
  if job.unique then
    --@use release_key
    release_key(base, id, job)
  end
end
