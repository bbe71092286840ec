-- Delete the counter of a completed flow parent, and the two subkeys that are never written without it.
local function delete_flow_keys(job_key)
  if redis.call('DEL', job_key .. ':dependencies') == 1 then
    redis.call('DEL', job_key .. ':processed', job_key .. ':unsuccessful')
  end
end
