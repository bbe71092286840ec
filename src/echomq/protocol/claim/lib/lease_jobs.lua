-- Mark 1 to 1000 jobs active with a shared deadline. They come from load_candidate and have left their ready sets.
--
-- Redis 7.0 formats numbers slowly, so repeated ones are passed as strings. The ids are added last to first, because a
-- small sorted set is searched from its start for each member's position.
local function lease_jobs(base, active_key, jobs, deadline, is_prefetch)
  local call, row_prefix, leases, count = redis.call, base .. 'job:', {}, #jobs
  local score = count > 1 and string.format('%.0f', deadline) or deadline
  -- For a large batch those searches cost more than a skip list, which the server only uses above 128 members or once
  -- it sees a member longer than 64 bytes. This saves 3% (32 jobs) to 17% (128) of the server's instructions per job.
  local filler = count >= 24 and count <= 128 and string.rep('-', 65)
  if filler then
    leases[1], leases[2] = score, filler
  end
  local offset = #leases
  for i = 1, count do
    local id, token = jobs[i][1], jobs[i][3] == 1 and '1' or jobs[i][3]
    if is_prefetch then
      call('HSET', row_prefix .. id, 'attempts', token, 'state', 'active', 'prefetched', token)
    else
      call('HSET', row_prefix .. id, 'attempts', token, 'state', 'active')
    end
    leases[offset + 2 * i - 1], leases[offset + 2 * i] = score, jobs[count + 1 - i][1]
  end
  call('ZADD', active_key, unpack(leases))
  if filler then
    call('ZREM', active_key, filler)
  end
end
