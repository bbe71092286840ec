-- Return the `get_result` reply for a job that has neither a row nor a stored result. It has completed if it has left a
-- receipt: for job `JOBaaaaaabbbbb` and attempt 2, that is `bbbbb:2,` within the string `receipts:JOBaaaaaa`.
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
