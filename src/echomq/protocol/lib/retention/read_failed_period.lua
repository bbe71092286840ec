-- Return for how many ms the queue's retention policy keeps dead jobs and failed workflows, or nil if it does not say.
-- The value `forever` gives infinity. So does a value that this version cannot read, because a deletion cannot be
-- undone.
--
-- With `other`, return the period of that other queue instead. A queue that runs jobs of this queue's workflows
-- announces its period in a `policy` instruction, and the period is stored here.
--@use read_key
local function read_failed_period(base, other)
  local field = other and 'failed_ms:' .. other or 'failed_ms'
  local period = read_key('HGET', base .. 'retention', field)
  if period and period ~= '' then
    return string.find(period, '^%d+$') and tonumber(period) or math.huge
  end
  return nil
end
