-- list_failures: List one page of the dead jobs or failed workflows that may be dropped to free memory.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   set    `dead` or `workflows`
--   after  cursor from the previous reply, or empty
-- Reply:
--   `[next, [failed_at, id, ...], bound]`: pass `next` as `after` until it is empty; nothing on a later page failed before `bound`
--
-- A worker calls this when the records of finished jobs exceed their memory budget. Both sets are ordered by id, so the
-- worker sorts the pages by `failed_at` to find the earliest failures, and passes those to `drop_failures`. Nothing is
-- listed if the queue's retention policy says how long to keep failures.
--@use read_failed_period
--@use droppable_since
--@use minted_at
--@use range_after
--@use read_key

if set ~= 'dead' and set ~= 'workflows' then
  return redis.error_reply('ERR set must be dead or workflows')
elseif read_failed_period(base_key) then
  return { '', {}, 0 }
end
-- The members of `workflows` are `<state>:<id>`, and every finished state sorts before `running`.
local last, found = set == 'dead' and '+' or '(running:', {}
local members = read_key('ZRANGE', base_key .. set, range_after(after), last, 'BYLEX', 'LIMIT', 0, 250)
for _, member in ipairs(members) do
  local id = set == 'workflows' and string.match(member, ':(.*)$') or member
  local failed_at = droppable_since(base_key, set, id)
  if failed_at then
    found[#found + 1], found[#found + 2] = failed_at, id
  end
end
local next_after = members[250]
-- Job ids sort by creation time, and a job cannot fail before it was created.
local bound = set == 'dead' and next_after and minted_at(next_after) or 0
return { next_after or '', found, bound }
