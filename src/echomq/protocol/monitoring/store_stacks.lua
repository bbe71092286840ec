-- store_stacks: Store the stacks of a worker's running jobs for 10 minutes.
--
-- Keys:
--   stacks  the worker's stacks (string)
-- Args:
--   dump    opaque bytes
-- Reply:
--   `1`: stored
--
-- A worker calls this when an operator has asked for its stack traces with `set_control`. The operator's tool then
-- reads the key.
--@use read_key

read_key('GET', stacks_key) -- type check
redis.call('SET', stacks_key, dump, 'PX', '600000')
return 1
