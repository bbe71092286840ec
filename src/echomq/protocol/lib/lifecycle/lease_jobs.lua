-- The last step of a claim: mark 1 to 1000 jobs as active, and add them to `active` with the lease `deadline` as score.
-- The caller has removed them from the ready jobs. Each entry of `jobs` is the list `{id, payload, token, name}` that
-- load_candidate builds for the claim's reply. `token` is the new fencing token, which is the incremented `attempts`.
--
-- `is_prefetch` marks the jobs as not yet started, so that an expired lease does not cost them an attempt. The optional
-- `claim_id` tells this claim from another with the same `attempts` (see check_token).
local function lease_jobs(base, active_key, jobs, deadline, is_prefetch, claim_id)
  local ID, TOKEN = 1, 3 -- positions in an entry of `jobs`
  local call, leases = redis.call, {}
  -- The server stores a small sorted set as a list, which it searches from the start for each member. For a large batch
  -- that costs more than a skip list, which the server only uses above 128 members or once it sees a member longer than
  -- 64 bytes. A temporary 65-byte member forces that conversion. This saves 5% (32 jobs) to 16% (128 jobs) of the
  -- server's instructions for claiming and completing them.
  local filler = #jobs >= 32 and #jobs <= 128 and string.rep('-', 65)
  if filler then
    leases[1], leases[2] = deadline, filler
  end
  local used = #leases
  for i = 1, #jobs do
    local job = jobs[i]
    local id, token = job[ID], job[TOKEN]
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
