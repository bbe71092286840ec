-- Return the lower bound for a `ZRANGE ... BYLEX` that continues after the member `id`, or starts at the beginning if
-- `id` is empty.
--
-- This is for paging through sets whose members all have the score 0, such as `dead`. Those sort by name, so the last
-- member of a page works as the cursor.
local function range_after(id)
  return id == '' and '-' or '(' .. id
end
