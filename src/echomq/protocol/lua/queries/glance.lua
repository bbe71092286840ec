-- glance: what a list tells of its jobs (ours, docs/wire.md).
--
-- keys   base   the queue's base, itself no key
-- args   error_bytes     how much of an error is told
--        payload_bytes   the longest payload that is told; 0: none is read
--        id; repeated, at most 1000 times
-- reply  for each of the first ids: [attempts, group or nil, died_at or nil, last_error or nil, payload or nil]   "gone"
--        "broken" the row is no hash
--
-- The reply ends behind 4 MiB of what was read, told or not, and covers one id at least: who gets less than was asked
-- for asks again for the rest. It only reads.
--@use whole
--@use counted
--@use each_row

local error_most, payload_most = whole('error_bytes', error_bytes, 0), whole('payload_bytes', payload_bytes, 0)
local fields = { 'attempts', 'group', 'died_at', 'last_error' }
if payload_most > 0 then
  fields[5] = 'payload'
end

return each_row('glance', base_key, more_args_at, fields, function(row)
  local attempts, died_at, reason, payload = row[1], row[3], row[4], row[5] or false
  return {
    counted(attempts) and attempts or '0',
    row[2],
    died_at and counted(died_at) and died_at or false,
    reason and string.sub(reason, 1, error_most),
    payload and #payload <= payload_most and payload,
  }, #(reason or '') + #(payload or '')
end)
