-- Record a child's completion on its flow parent, which comes from load_parent.
--
-- A parent with a `queue` gets it later, through the list `flow:outbox`. Otherwise HSETNX makes this idempotent. A
-- child in `:unsuccessful` failed earlier without failing the parent, and was counted then.
--@use resolve_dependency
local function child_completed(base, parent, id, result)
  if parent.queue then
    redis.call('RPUSH', base .. 'flow:outbox', table.concat({ parent.queue, parent.id, id, result }, '\0'))
    return
  end
  -- The same batch may have completed the parent. Do not recreate its keys.
  if redis.call('HEXISTS', parent.key, 'attempts') == 0 then
    return
  end
  if
    redis.call('HSETNX', parent.key .. ':processed', id, result) == 1
    and redis.call('HEXISTS', parent.key .. ':unsuccessful', id) == 0
  then
    resolve_dependency(base, parent)
  end
end
