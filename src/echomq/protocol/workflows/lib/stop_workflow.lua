-- Request the cancellation of a running workflow, unless it already has a `reason`. Later pumps cancel its nodes.
--
-- That normally replaces its pending work. With `awaits_stop`, the work is kept: the workflow has to see its jobs stop,
-- because a clean-up (`always`) node or a parent job waits for that.
--@use load_workflow
local function stop_workflow(workflow, reason)
  if not get_field(workflow, 'reason') then
    redis.call('HDEL', workflow.key, 'reason') -- allowed at maxmemory
    set_field(workflow, 'reason', reason)
    if get_field(workflow, 'awaits_stop') then -- The remaining work has to reach any `always` nodes.
      push_work(workflow, 'cancel', tostring(get_number(workflow, 'size') - 1))
    else
      start_pass(workflow, 'cancel')
    end
  end
end
