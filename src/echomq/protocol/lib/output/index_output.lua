-- Record the size of a job's streamed output and how long it outlives the job, or its removal if `bytes` is nil.
-- `outputs:sizes` maps each id to `<bytes> <keep_ms>`, and `total` to all bytes. It cannot fail after a first write.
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
