-- Return the exclusive lower bound of a BYLEX range. An empty id starts at the beginning.
--
-- All members of `dead` have score 0, so they sort by id and an id works as a cursor.
local function range_after(id)
  return id == '' and '-' or '(' .. id
end
