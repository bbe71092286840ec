-- Completing a job deletes its row, so a job that stores no result would look like a lost job to a client that waits
-- for it. `complete_recorded` therefore leaves a *receipt* for `ttl_ms`. `jobs` is a flat list: id, attempts, id, and
-- so on.
--
-- Ids have 14 characters, and those with the same first 9 share a key to save memory: job `JOBaaaaaabbbbb` on attempt 2
-- appends `bbbbb:2,` to `receipts:JOBaaaaaa`. Each write renews the key's TTL, unless the key exceeds 1 MiB, so that
-- hand-made ids cannot make it grow forever. Errors are ignored because the jobs have already completed.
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
