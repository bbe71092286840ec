-- Estimate the size of `count` records from up to 24 of them. `size_at` takes a position from 0.
--
-- The largest is counted only once, because one huge record must not get all the others dropped.
local function estimate_total(count, size_at)
  local samples, sum, largest = math.min(count, 24), 0, 0
  for i = 0, samples - 1 do
    local size = size_at(math.floor(i * count / samples))
    sum, largest = sum + size, math.max(largest, size)
    if i >= 3 and sum - largest > 1048576 then
      samples = i + 1
      break
    end
  end
  return samples > 1 and math.floor((sum - largest) / (samples - 1) * (count - 1)) + largest or sum
end
