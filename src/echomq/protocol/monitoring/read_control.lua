-- read_control: Read a worker's desired state.
--
-- Keys:
--   control  the desired state (hash)
-- Reply:
--   `["control", [field, value, ...]]`: the fields that have been set

return { 'control', redis.call('HGETALL', control_key) }
