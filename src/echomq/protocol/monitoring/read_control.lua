-- read_control: Read what operators have asked a worker to do with `set_control`, such as to pause or stop.
--
-- Keys:
--   control  the desired state (hash)
-- Reply:
--   `["control", [field, value, ...]]`: the fields that have been set
--@use read_key

local names, fields = { 'paused', 'concurrency', 'drain', 'stop', 'stacks' }, {}
for index, value in ipairs(read_key('HMGET', control_key, unpack(names))) do
  if value then
    fields[#fields + 1] = names[index]
    fields[#fields + 1] = value
  end
end
return { 'control', fields }
