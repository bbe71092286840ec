-- read_reports: Read up to 1000 of the status reports and task lists that workers store with `report_worker`.
--
-- Keys:
--   report   a report or a task list (string)
--   {other}  further ones
-- Reply:
--   `["reports", [value, ...]]`: one value per key, which is empty if the key is missing
--@use read_key

if #KEYS > 1000 then
  return redis.error_reply('ERR read_reports takes at most 1000 keys')
end
local values = { read_key('GET', report_key) or '' }
for i = more_keys_at, #KEYS do
  values[i] = read_key('GET', KEYS[i]) or ''
end
return { 'reports', values }
