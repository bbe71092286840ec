-- Delete a completed flow parent's count of outstanding children, and their outcomes, which never exist without it.
local function delete_flow_keys(job_key)
  if redis.call('DEL', job_key .. ':dependencies') == 1 then
    redis.call('DEL', job_key .. ':processed', job_key .. ':unsuccessful')
  end
end
