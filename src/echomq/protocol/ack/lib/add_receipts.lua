-- Leave a receipt for each completed job that stores no result, so that a caller can tell it from a lost job.
-- `jobs` alternates their ids and attempts.
--
-- Similar ids share a key: job `JOBaaaaaabbbbb` on attempt 2 appends `bbbbb:2,` to `receipts:JOBaaaaaa`. A key above 1
-- MiB keeps its expiry time, so that hand-made ids cannot make it grow forever.
--@use format_int
local function add_receipts(base, jobs, ttl_ms)
  local sub, by_prefix, prefixes = string.sub, {}, {}
  for i = 1, #jobs, 2 do
    local id = jobs[i]
    if #id == 14 then
      local prefix = sub(id, 1, 9)
      local receipts = by_prefix[prefix]
      if not receipts then
        receipts = {}
        by_prefix[prefix], prefixes[#prefixes + 1] = receipts, prefix
      end
      receipts[#receipts + 1] = sub(id, 10) .. ':' .. jobs[i + 1] .. ','
    end
  end
  local ttl = format_int(ttl_ms)
  for _, prefix in ipairs(prefixes) do
    local key = base .. 'receipts:' .. prefix
    local length = redis.pcall('APPEND', key, table.concat(by_prefix[prefix]))
    if type(length) == 'number' and length <= 1048576 then
      redis.pcall('PEXPIRE', key, ttl)
    end
  end
end
