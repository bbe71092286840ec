-- A script enqueues a job in three steps: check_new_job validates, the script adds the id to a sorted set, and
-- create_job writes the row. If the second step fails (wrong type, out of memory), nothing has been written.
-- The score in a ready set is `0 - priority`.
--
-- check_new_job returns `rejection, fields, options`, of which create_job takes the last two:
--   rejection  nil if the id is free, and otherwise the script's reply: 0 (duplicate), EMQKIND or WRONGTYPE
--   fields     the number of fields in an incomplete row under this id, which create_job deletes
--   options    the table from check_options
-- `base` and `any_exists` are optional. The latter is whether count_enqueue_keys has found a key: false saves reading
-- the row, and true also rejects a resent enqueue whose job has already completed.
local function check_new_job(job_key, id, max_attempts, options, base, any_exists)
  if string.sub(id, 1, 3) ~= 'JOB' then
    return redis.error_reply('EMQKIND ' .. id .. ' does not begin with JOB')
  end
  -- One HLEN checks both existence and type.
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
  if any_exists then
    --@use is_late_copy
    if is_late_copy(base, id) then
      return 0
    end
  end
  if max_attempts or options then
    --@use check_options
    return nil, fields, check_options(max_attempts, options)
  end
  return nil, fields, { priority = 0 }
end

local function create_job(job_key, fields, state, payload, group, options, ...)
  if fields > 0 then
    redis.call('DEL', job_key)
  end
  -- The last arguments are further fields and their values.
  local optional = { ... }
  if group then
    optional[#optional + 1], optional[#optional + 2] = 'group', group
  end
  if options.max_attempts then
    optional[#optional + 1], optional[#optional + 2] = 'max_attempts', options.max_attempts
  end
  if options.priority ~= 0 then
    optional[#optional + 1], optional[#optional + 2] = 'priority', options.priority
  end
  -- The payload is often too long for the compact hash encoding, and earlier fields would have to be converted.
  redis.call('HSET', job_key, 'payload', payload, 'state', state, 'attempts', '0', unpack(optional))
  if options.tags or options.gate then
    --@use apply_options
    apply_options(job_key, options)
  end
end
