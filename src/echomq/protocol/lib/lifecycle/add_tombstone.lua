-- Cancelling a job that is still waiting deletes the job. Just before that, add_tombstone leaves a *tombstone*, so that
-- clients can still find out what became of the job. It also counts the cancellation, and notifies the clients that are
-- waiting for the job's result.
--
-- The tombstone is the hash `cancelled:<id>`. It looks like a cancelled dead job, with the task's name instead of the
-- payload. It lasts 7 days, and the sorted set `cancelled` lists the latest 1000. See docs/protocol/jobs.md.
--@use read_fields
--@use try_read
--@use now_ms
--@use format_int
--@use notify_watchers
--@use count_ending
--@use delete_tombstone
local MAX_TOMBSTONES, TOMBSTONE_TTL_MS = 1000, 604800000

-- Return the task name in a JSON or MessagePack payload, if the name precedes the arguments.
local function task_name(payload)
  local head = string.sub(payload or '', 1, 4096)
  -- A MessagePack payload starts with a map, and has the key `task` followed by a string. The string's length is either
  -- a byte from 160 upwards, which is 160 plus the length, or the byte after 217.
  local size, at = string.match(head, '^[\128-\143\222].-\164task\217?(.)()')
  if size then
    return string.sub(head, at, at + string.byte(size) % 160 - 1)
  end
  return string.match(head, '^{[^{]-"task":"([^"]+)"')
end

local function add_tombstone(base, id, reason)
  local index_key, key, now = base .. 'cancelled', base .. 'cancelled:' .. id, now_ms()
  local job =
    read_fields(base .. 'job:' .. id, 'attempts', 'unstarted_claims', 'group', 'payload', 'watchers', 'progress')
  local text = reason == '' and 'cancelled' or 'cancelled: ' .. reason
  delete_tombstone(base, id)
  count_ending(base, 'cancelled')
  -- The oldest ids that leave no room for this one. If the index is corrupt, this is nil and no tombstone is stored.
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
    if job.progress then
      redis.call('HSET', key, 'progress', job.progress)
    end
    local expires_at = format_int(now + TOMBSTONE_TTL_MS)
    redis.call('ZADD', index_key, expires_at, id)
    redis.call('PEXPIREAT', key, expires_at) -- Producers cancel jobs, and only the worker role has PEXPIRE.
    redis.call('PEXPIREAT', index_key, expires_at)
  end
  if job.watchers then
    notify_watchers(base, job.watchers, 'cancelled', id, job.attempts, nil, text)
  end
end
