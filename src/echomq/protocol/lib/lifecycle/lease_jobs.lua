-- Mark 1 to 1000 jobs active with a shared deadline. They come from load_candidate and have left their ready sets.
-- `is_prefetch` marks them as not yet started, so that an expired lease does not cost them an attempt.
-- `claim_id` is optional; see check_token.
local function lease_jobs(base, active_key, jobs, deadline, is_prefetch, claim_id)
  local call, leases = redis.call, {}
  -- A small sorted set is searched from its start for each member. For a large batch that costs more than a skip list,
  -- which the server only uses above 128 members or once it sees a member longer than 64 bytes. This saves 5% (32 jobs)
  -- to 16% (128) of the server's instructions for claiming and completing them.
  local filler = #jobs >= 32 and #jobs <= 128 and string.rep('-', 65)
  if filler then
    leases[1], leases[2] = deadline, filler
  end
  local used = #leases
  for i = 1, #jobs do
    local id, token = jobs[i][1], jobs[i][3]
    local job_key = base .. 'job:' .. id
    if is_prefetch and claim_id then
      call('HSET', job_key, 'attempts', token, 'state', 'active', 'prefetched', token, 'claim', claim_id)
    elseif is_prefetch then
      call('HSET', job_key, 'attempts', token, 'state', 'active', 'prefetched', token)
    elseif claim_id then
      call('HSET', job_key, 'attempts', token, 'state', 'active', 'claim', claim_id)
    else
      call('HSET', job_key, 'attempts', token, 'state', 'active')
    end
    leases[used + 1], leases[used + 2], used = deadline, id, used + 2
  end
  call('ZADD', active_key, unpack(leases))
  if filler then
    call('ZREM', active_key, filler)
  end
end
