-- Complete the jobs in ARGV, starting at index `jobs_at`.
--
-- Returns the reply, the ids of the completed jobs, and the result TTL of each job that has one, by position.
--@use format_int
--@use load_counter
--@use load_concurrency
--@use changes
local function complete_jobs(name, base, active_key, jobs_at)
  local call, args = redis.call, ARGV
  local count = (#args - jobs_at + 1) / 4
  if count > 1000 then
    return redis.error_reply('ERR ' .. name .. ' takes at most 1000 jobs'), {}
  end
  local metrics_key, row_prefix = base .. 'metrics:completed', base .. 'job:'
  local _, metric_err = load_counter(metrics_key, 'count')
  call('ZCARD', base .. 'pending') -- type check
  load_concurrency(base, active_key)

  local ids, keys, rows = {}, {}, {}
  for i = 1, count do
    ids[i] = args[jobs_at + (i - 1) * 4]
  end
  local leases = count > 0 and call('ZMSCORE', active_key, unpack(ids))
  local groups, seen_groups, is_simple = {}, {}, not changes.capacity
  for i = 1, count do
    keys[i] = row_prefix .. ids[i]
    local row = redis.pcall('HMGET', keys[i], 'attempts', 'group', 'parent', 'watchers')
    local group = row[2]
    if group and not seen_groups[group] then
      seen_groups[group], groups[#groups + 1] = true, group
    end
    rows[i], is_simple = row, is_simple and leases[i] and not row[3]
  end
  local check_follow_ups, apply_follow_ups
  if is_simple and #groups > 0 then
    --@use plan_lane_counts
    apply_follow_ups = plan_lane_counts(base, rows, groups)
    is_simple = apply_follow_ups ~= nil
  end
  if not is_simple then
    --@use plan_follow_ups
    check_follow_ups, apply_follow_ups = plan_follow_ups(base, groups)
  end

  local replies, seen, completed, to_delete, counters, to_report, ttls = {}, {}, {}, {}, {}, {}, {}
  local ttl_text, ttl, used = '', nil, 0
  for i = 1, count do
    local pos = jobs_at + (i - 1) * 4
    local id, token, row = ids[i], args[pos + 1], rows[i]
    if args[pos + 2] ~= ttl_text then -- Most batches have a single TTL.
      --@use parse_int
      ttl_text = args[pos + 2]
      local ttl_ms = ttl_text == '' and 0 or parse_int('result_ttl_ms', ttl_text, 0)
      ttl = ttl_ms > 0 and format_int(ttl_ms) or nil
    end
    local key, attempts = keys[i], row[1]
    if row.err then
      --@use is_wrong_type
      replies[i] = is_wrong_type(row) and 'broken'
    elseif not attempts or seen[id] then
      replies[i] = 'gone'
    elseif attempts ~= token or token == '0' then
      replies[i] = 'stale'
    else
      replies[i] = is_simple and 'completed' or check_follow_ups(id, key, row, leases[i], args[pos + 3])
    end
    if replies[i] == 'completed' then
      seen[id], completed[#completed + 1], counters[#counters + 1] = true, id, key .. ':dependencies'
      to_delete[used + 1], to_delete[used + 2] = key, key .. ':logs'
      to_delete[used + 3], to_delete[used + 4] = key .. ':lock', key .. ':failed'
      used = used + 4
      if ttl then
        used = used + 1
        to_delete[used], ttls[i] = key .. ':result', ttl
      end
      if ttl or row[4] then
        to_report[#to_report + 1] = i
      end
    end
  end
  if #completed == 0 then
    return replies, completed
  end

  -- ZREM first: it is allowed at maxmemory, and so is every write after the first.
  call('ZREM', active_key, unpack(completed))
  for first = 1, used, 1000 do
    call('DEL', unpack(to_delete, first, math.min(first + 999, used)))
  end
  if call('EXISTS', unpack(counters)) > 0 then
    --@use delete_flow_keys
    for n = 1, #completed do
      delete_flow_keys(row_prefix .. completed[n])
    end
  end
  if #to_report > 0 then
    --@use now_ms
    local now = now_ms()
    local completed_at = format_int(now)
    for n = 1, #to_report do
      local i = to_report[n]
      local attempts, watchers, result = rows[i][1], rows[i][4], args[jobs_at + (i - 1) * 4 + 3]
      if ttls[i] then
        local result_key = keys[i] .. ':result'
        call('HSET', result_key, 'result', result, 'attempts', attempts, 'completed_at', completed_at)
        call('PEXPIRE', result_key, ttls[i])
      end
      if watchers then
        --@use notify_watchers
        notify_watchers(base, watchers, 'completed', ids[i], attempts, now, result)
      end
    end
  end
  if not metric_err then
    call('HINCRBY', metrics_key, 'count', #completed)
  end
  if apply_follow_ups then
    apply_follow_ups(replies)
  end
  return replies, completed, ttls
end
