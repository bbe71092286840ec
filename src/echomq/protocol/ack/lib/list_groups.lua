-- Return the distinct lanes of the rows that complete_jobs has read, in order.
local function list_groups(rows)
  local groups, seen = {}, {}
  for i = 1, #rows do
    local group = rows[i].group
    if group and not seen[group] then
      seen[group], groups[#groups + 1] = true, group
    end
  end
  return groups
end
