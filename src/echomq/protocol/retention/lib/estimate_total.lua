-- Estimate the total bytes of `count` records from up to 24 evenly spaced samples. `size_at(position)` measures one
-- record, with positions from 0. The memory budget uses this for dead jobs and workflows, which are too many to read.
--
-- The largest sample is counted only once, and the mean of the other samples stands for the remaining records.
-- Otherwise one huge record would inflate the estimate, and get all the others dropped.
local function estimate_total(count, size_at)
  local samples, sum, largest = math.min(count, 24), 0, 0
  for i = 0, samples - 1 do
    local size = size_at(math.floor(i * count / samples))
    sum, largest = sum + size, math.max(largest, size)
    -- Large records are slow to read, so settle for fewer samples after about 1 MiB.
    if i >= 3 and sum - largest > 1048576 then
      samples = i + 1
      break
    end
  end
  return samples > 1 and math.floor((sum - largest) / (samples - 1) * (count - 1)) + largest or sum
end
