-- Return which retention period applies to a finished workflow, for the scripts that delete old workflows:
--
--   'own'        It was submitted with a period of its own.
--   'failed'     It did not complete, or has failed or cancelled jobs. Someone may still retry it or those jobs.
--   'succeeded'  Any other workflow.
--@use load_workflow
local function classify_workflow(workflow)
  if (get_field(workflow, 'retention_ms') or '') ~= '' then
    return 'own'
  end
  local unsuccessful = get_number(workflow, 'failed') + get_number(workflow, 'cancelled')
  return workflow.fields.state == 'completed' and unsuccessful == 0 and 'succeeded' or 'failed'
end
