-- Extract the queue name from the key prefix `emq:{name}:`.
local function queue_name(base)
  return string.sub(base, 6, -3)
end
