-- Mark jobs active with a shared deadline. They come from load_candidate and have already left their ready sets.
--@use call_in_chunks
local function lease_jobs(base, active_key, jobs, deadline, is_prefetch)
  local call, row_prefix, leases = redis.call, base .. 'job:', {}
  for i = 1, #jobs do
    local job = jobs[i]
    local id = job[1]
    if is_prefetch then
      call('HSET', row_prefix .. id, 'attempts', job[3], 'state', 'active', 'prefetched', job[3])
    else
      call('HSET', row_prefix .. id, 'attempts', job[3], 'state', 'active')
    end
    leases[2 * i - 1], leases[2 * i] = deadline, id
  end
  call_in_chunks('ZADD', active_key, leases)
end
