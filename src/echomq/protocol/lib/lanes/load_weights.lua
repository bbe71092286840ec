-- Return the weights of up to a few thousand lanes, in order. A missing or invalid one is 1.
--
-- A script that has already written passes try_read as `read`.
--@use parse_setting
--@use read_key
local function load_weights(base, names, read)
  read = read or read_key
  local stored, weights = read('HMGET', base .. 'gweight', unpack(names)) or {}, {}
  for i = 1, #names do
    weights[i] = stored[i] and math.min(math.max(parse_setting(stored[i]) or 1, 1), 1000) or 1
  end
  return weights
end
