-- Leave a *tombstone* for a waiting job that is about to be deleted because it was cancelled, and notify its listeners.
-- That is a row without the job's data, under another key. See docs/protocol/jobs.md.
--@use read_fields
--@use try_read
--@use now_ms
--@use format_int
--@use notify_watchers
--@use count_ending
--@use delete_tombstone
local MAX_TOMBSTONES, TOMBSTONE_TTL_MS = 1000, 604800000

-- Return the task name of a JSON or MessagePack envelope, if it precedes the arguments.
local function task_name(payload)
  local head = string.sub(payload or '', 1, 4096)
  local size, at = string.match(head, '^[\128-\143\222].-\164task\217?(.)()')
  if size then
    return string.sub(head, at, at + string.byte(size) % 160 - 1)
  end
  return string.match(head, '^{[^{]-"task":"([^"]+)"')
end

local function add_tombstone(base, id, reason)
  local index_key, key, now = base .. 'cancelled', base .. 'cancelled:' .. id, now_ms()
  local job = read_fields(base .. 'job:' .. id, 'attempts', 'unstarted_claims', 'group', 'payload', 'watchers')
  local text = reason == '' and 'cancelled' or 'cancelled: ' .. reason
  delete_tombstone(base, id)
  count_ending(base, 'cancelled')
  local excess = try_read('ZRANGE', index_key, 0, -MAX_TOMBSTONES)
  if excess then
    if excess[1] then
      delete_tombstone(base, excess[1])
    end
    redis.call(
      'HSET',
      key,
      'state',
      'dead',
      'attempts',
      job.attempts,
      'cancelled',
      job.attempts,
      'last_error',
      text,
      'died_at',
      now,
      'task',
      task_name(job.payload) or '',
      'unstarted_claims',
      job.unstarted_claims or '0',
      unpack(job.group and { 'group', job.group } or {})
    )
    local expires_at = format_int(now + TOMBSTONE_TTL_MS)
    redis.call('ZADD', index_key, expires_at, id)
    redis.call('PEXPIREAT', key, expires_at) -- Producers cancel jobs, and only the worker role has PEXPIRE.
    redis.call('PEXPIREAT', index_key, expires_at)
  end
  if job.watchers then
    notify_watchers(base, job.watchers, 'cancelled', id, job.attempts, nil, text)
  end
end
