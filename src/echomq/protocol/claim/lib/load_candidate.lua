-- Read and validate a job that a claim has found in a ready set. `group` is that set's lane, or false for the flat set,
-- and `name` is what the reply calls it.
--
-- Returns the reply entry `{id, payload or false, token, name}` and whether the job is fresh, that is, no attempt has
-- counted against its limit yet. Returns nil if it cannot be claimed. A job that is corrupt or belongs in another set
-- is then appended to `invalid` for plan_cleanup. The row's `unspent` is the number of attempts that did not count.
--
-- The third result is the size of the payload. Copying payloads blocks the server, so a claim adds up their sizes, and
-- ends with the job that brings the sum to MAX_CLAIM_BYTES. A job of any size can therefore be claimed.
--@use parse_counter
local MAX_CLAIM_BYTES = 4 * 1024 * 1024

local function load_candidate(base, id, group, name, invalid)
  local row = redis.pcall('HMGET', base .. 'job:' .. id, 'attempts', 'payload', 'group', 'unspent')
  local attempts, payload, row_group, uncounted = unpack(row)
  local attempt_count = attempts and row_group == group and parse_counter(attempts)
  if attempt_count then
    local is_fresh = attempt_count <= (uncounted and parse_counter(uncounted) or 0)
    return { id, payload, attempt_count + 1, name }, is_fresh, payload and #payload or 0
  elseif attempts then
    invalid[#invalid + 1] =
      { id = id, key = base .. 'job:' .. id, group = row_group, is_misplaced = row_group ~= group }
  elseif row.err then
    --@use is_wrong_type
    invalid[#invalid + 1] = is_wrong_type(row) and { id = id }
  end
  return nil, false, 0
end
