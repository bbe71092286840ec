-- revisit: what earlier attempts of jobs left for this one (ours, docs/wire.md).
--
-- keys   base   the queue's base, itself no key
-- args   id; repeated, at most 1000 times
-- reply  for each of the first ids: [unspent, checkpoint or nil, cancel or nil, unknown, lapsed, unbegun]   "gone"
--        "broken" the row is no hash
--
-- The reply ends behind 4 MiB of checkpoints, and covers one id at least: who gets less than was asked for asks again
-- for the rest. It only reads.
--
-- `unknown` is how often in a row the job was put off, up to the attempt before this one, since its task was not known.
-- It counts only when nobody had the job since: a task that snoozes where it is known outlives meetings with old code.
-- `lapsed` is the number of the attempt whose lapse left the job its last one, which `begin` has to be called for; else 0.
--@use counted
--@use each_row

local function count(text)
  return text and counted(text) and text or '0'
end

local function put_off(attempts, unknown)
  local times, token = string.match(unknown or '', '^(%d+) (%d+)$')
  local last = times and counted(times) and counted(token)
  return last and counted(attempts) == last + 1 and times or '0'
end

local fields = { 'attempts', 'unspent', 'checkpoint', 'cancel', 'unknown', 'lapsed', 'unbegun' }

return each_row('revisit', base_key, more_args_at, fields, function(row)
  return { count(row[2]), row[3], row[4], put_off(row[1], row[5]), count(row[6]), count(row[7]) }, #(row[3] or '')
end)
