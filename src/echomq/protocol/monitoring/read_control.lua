-- read_control: Read what operators have asked a worker to do with `set_control`, such as to pause or stop.
--
-- Keys:
--   control  the desired state (hash)
-- Reply:
--   `["control", [field, value, ...]]`: the fields that have been set
--
-- A worker calls this before its first job, and whenever `set_control` has notified it or it may have missed a
-- notification. `drain` and `stop` both ask the worker to exit after its running jobs, and `stop` applies the shutdown
-- timeout. A new value of `stacks` asks for the stack traces of the running jobs.
--@use read_key

local names, fields = { 'paused', 'concurrency', 'drain', 'stop', 'stacks' }, {}
for index, value in ipairs(read_key('HMGET', control_key, unpack(names))) do
  if value then
    fields[#fields + 1] = names[index]
    fields[#fields + 1] = value
  end
end
return { 'control', fields }
