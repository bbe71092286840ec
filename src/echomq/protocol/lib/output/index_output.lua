-- Record how much memory the output that a job has streamed takes, so that the queue can keep to its memory budget.
-- `keep_ms` is how long the output is kept after the job is gone. If `bytes` is nil, remove the job's record.
--
-- The hash `outputs:sizes` maps each job id to `<bytes> <keep_ms>`, and `total` to the sum of the bytes. The hash is
-- deleted when only `total` is left. This cannot fail once the script has made its first write.
--@use read_output_size
--@use format_int
local function index_output(base, id, bytes, keep_ms)
  local sizes_key, before, _, total = base .. 'outputs:sizes', read_output_size(base, id)
  total = format_int(math.max(total - before, 0) + (bytes or 0))
  if bytes then
    redis.pcall('HSET', sizes_key, id, format_int(bytes) .. ' ' .. format_int(keep_ms), 'total', total)
  elseif redis.pcall('HDEL', sizes_key, id) == 1 and redis.pcall('HLEN', sizes_key) == 1 then
    redis.call('DEL', sizes_key)
  elseif before > 0 then
    redis.call('HSET', sizes_key, 'total', total)
  end
end
