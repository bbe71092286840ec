-- Decrement a local parent's count of outstanding children, and make the parent ready when it reaches zero.
--
-- A dead or running parent stays where it is. Its state is read here because the same batch may have moved it.
--@use make_ready
local function resolve_dependency(base, parent)
  local left = redis.call('DECR', parent.key .. ':dependencies')
  if left <= 0 and redis.call('HGET', parent.key, 'state') == 'awaiting_children' then
    make_ready(base, parent.id, parent.key, parent.group, parent.lane)
  end
end
