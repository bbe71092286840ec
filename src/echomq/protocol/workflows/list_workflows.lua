-- list_workflows: List the ids of the workflows in one state, newest first.
--
-- Keys:
--   workflows  `<state>:<id>` of every workflow (zset)
-- Args:
--   state      `running`, `completed`, `failed` or `cancelled`
--   cursor     only list smaller ids than this one, or empty
--   limit      maximum number of ids, 1 to 1000
-- Reply:
--   `[id, ...]`: the ids
--
-- Ids sort by creation time, so descending order is newest first. Pass the last id of a page as the next `cursor`.
--@use parse_limit
--@use read_key

-- All members have the same score, so one state is a range of names. `;` is the byte after `:`.
local upper = cursor == '' and '(' .. state .. ';' or '(' .. state .. ':' .. cursor
local ids = read_key(
  'ZRANGE',
  workflows_key,
  upper,
  '(' .. state .. ':',
  'BYLEX',
  'LIMIT',
  0,
  parse_limit('limit', limit, 100),
  'REV'
)
for i = 1, #ids do
  ids[i] = string.sub(ids[i], #state + 2)
end
return ids
