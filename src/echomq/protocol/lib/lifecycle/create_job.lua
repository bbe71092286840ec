-- The two halves of enqueuing a job: check_new_job validates, create_job writes the row.
--
-- check_new_job returns nil, the field count of any partial row, and the parsed max_attempts and priority if the id
-- is free. Otherwise it returns the reply: 0 (duplicate), EMQKIND or WRONGTYPE. One HLEN checks existence and type.
-- Given the keys that store limits, it also returns whether any of them may exist, which usually costs no command.
--
-- Callers add the id to its sorted set between the two. If that fails (wrong type, out of memory), nothing is written.
-- The score in a ready set is `0 - priority`.
local function check_new_job(job_key, id, max_attempts, priority, limit_key, ...)
  if string.sub(id, 1, 3) ~= 'JOB' then
    return redis.error_reply('EMQKIND ' .. id .. ' does not begin with JOB')
  end
  local any_exists = limit_key and redis.call('EXISTS', job_key, limit_key, ...) > 0
  local fields = any_exists == false and 0 or redis.pcall('HLEN', job_key)
  if fields ~= 0 then
    --@use is_wrong_type
    --@use corrupt_row_error
    if type(fields) == 'table' and is_wrong_type(fields) then
      return corrupt_row_error(id)
    end
    if redis.call('HEXISTS', job_key, 'attempts') == 1 then
      return 0
    end
  end
  --@use parse_int
  local has_limit = max_attempts and max_attempts ~= ''
  return nil, fields, has_limit and parse_int('max_attempts', max_attempts, 1, 999999999999999) or nil,
    priority and priority ~= '' and parse_int('priority', priority, -100, 100) or 0, any_exists
end

local function create_job(job_key, fields, state, payload, attempt_limit, group, priority)
  if fields > 0 then
    redis.call('DEL', job_key)
  end
  local optional = {}
  if group then
    optional[1], optional[2] = 'group', group
  end
  if attempt_limit then
    optional[#optional + 1], optional[#optional + 2] = 'max_attempts', attempt_limit
  end
  if priority and priority ~= 0 then
    optional[#optional + 1], optional[#optional + 2] = 'priority', priority
  end
  redis.call('HSET', job_key, 'state', state, 'attempts', '0', 'payload', payload, unpack(optional))
  if string.sub(payload, 3, 7) == '$tags' then
    --@use index_tags
    index_tags(job_key, payload)
  end
end
