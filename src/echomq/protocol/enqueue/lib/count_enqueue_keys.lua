-- Count the keys that can make an enqueue a duplicate or reject it, and any further ones. Usually none exists.
local function count_enqueue_keys(base, job_key, ...)
  return redis.call('EXISTS', job_key, base .. 'backlog', base .. 'resent', ...)
end
