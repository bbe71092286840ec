-- Find out whether a job has completed, given that neither the job nor a stored result exists. Returns the reply for
-- `get_result`: `{ 'gone' }`, or 'completed' with an empty result, the attempts, and 0 for the unknown time.
--
-- A job that completes without storing a result leaves a short *receipt*. Jobs created at about the same time share one
-- string, named after the start of their ids. For the job `JOBaaaaaabbbbb` and attempt 2, the receipt is `bbbbb:2,`
-- within the string `receipts:JOBaaaaaa`. Each string is read only once per script.
local receipts_by_key = {}

local function find_receipt(base, id)
  local key = base .. 'receipts:' .. string.sub(id, 1, 9)
  local receipts = receipts_by_key[key]
  if not receipts then
    receipts = redis.pcall('GET', key)
    receipts = type(receipts) == 'string' and receipts or ''
    receipts_by_key[key] = receipts
  end
  local at = #id == 14 and string.find(receipts, string.sub(id, 10) .. ':', 1, true)
  local attempts = at and string.match(receipts, '^(%d+),', at + 6)
  return attempts and { 'completed', '', attempts, '0' } or { 'gone' }
end
