-- Request the cancellation of a running workflow. The pump cancels its steps.
--@use load_workflow
local function stop_workflow(workflow, reason)
  if not get_field(workflow, 'reason') then
    redis.call('HDEL', workflow.key, 'reason') -- allowed at maxmemory
    set_field(workflow, 'reason', reason)
    start_pass(workflow, 'cancel')
  end
end
