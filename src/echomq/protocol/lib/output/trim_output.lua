-- Trim the oldest entries of an output stream until it fits `max_bytes` or has one left, and update its size.
--
-- It reads each entry that it removes, which the size of a stream bounds. The first write is allowed at maxmemory.
--@use output_span
--@use index_output
local function trim_output(base, id, max_bytes, keep_ms)
  local key = base .. 'job:' .. id .. ':output'
  local _, last = output_span(redis.call('XREVRANGE', key, '+', '-', 'COUNT', 1)[1])
  local from, count, start = '-', 1, nil
  while not start do
    for _, entry in ipairs(redis.call('XRANGE', key, from, '+', 'COUNT', count)) do
      local entry_start, entry_end = output_span(entry)
      if last - entry_start <= max_bytes or entry_end == last then
        start = entry_start
        redis.call('XTRIM', key, 'MINID', entry[1])
        break
      end
      from = '(' .. entry[1]
    end
    count = math.min(2 * count, 256)
  end
  index_output(base, id, last - start + 5000, keep_ms) -- The server allocates that much for any stream.
end
