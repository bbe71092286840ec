-- list_features: Tell which features that need periodic checks a queue has keys of.
--
-- Keys:
--   base  the queue's key prefix
-- Reply:
--   `[name, ...]`: any of "expiries", "gates", "lanes", "moves", "schedules", "tags" and "workflows", which includes the flow outbox
--
-- For a queue that uses none of them, this replaces the checks with one command.

local base = base_key
local FEATURES = {
  expiries = { base .. 'expiries' },
  gates = { base .. 'gates', base .. 'gate_rules' },
  lanes = { base .. 'gactive', base .. 'lanes', base .. 'ring', base .. 'glimit', base .. 'paused' },
  moves = { base .. 'moves' },
  schedules = { base .. 'schedules', base .. 'repeat' },
  tags = { base .. 'tags:due', base .. 'tags:done' },
  workflows = { base .. 'flow:outbox', base .. 'workflows:busy', base .. 'workflows:targets', base .. 'workflows:due' },
}
local all_keys, names = {}, {}
for _, keys in pairs(FEATURES) do
  for _, key in ipairs(keys) do
    all_keys[#all_keys + 1] = key
  end
end
if redis.call('EXISTS', unpack(all_keys)) > 0 then
  for _, name in ipairs({ 'expiries', 'gates', 'lanes', 'moves', 'schedules', 'tags', 'workflows' }) do
    names[#names + 1] = redis.call('EXISTS', unpack(FEATURES[name])) > 0 and name or nil
  end
end
return names
