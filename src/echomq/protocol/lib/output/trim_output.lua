-- A running job can stream output to its readers, which is stored as a Redis stream with one entry for each chunk. Drop
-- the oldest chunks until the output fits `max_bytes` or only one chunk is left. Then record its size for the queue's
-- memory budget, together with `keep_ms`, the time for which the output outlives the job.
--
-- The stream must not be empty. A small stream is also compacted, the first time that it is measured.
--
-- This reads each entry that it removes, so the limit on a stream's size bounds the work. The first write is XTRIM,
-- which the server allows at maxmemory.
--@use output_span
--@use index_output
local STREAM_BYTES, COMPACT_STREAM_BYTES = 5000, 600 -- What a stream and its index entries take besides the chunks.
local FIRST_NODE_BYTES = 3200 -- Fewer offsets than this are under the server's 100 entries and 4 kB per node.

-- The server allocates 4 kB for each new node of a stream, however little it holds. A copy only takes the size of its
-- contents, so copy the stream away and back. Returns false if the server refuses COPY.
local function compact_stream(key)
  if redis.pcall('COPY', key, key .. ':copy', 'REPLACE') ~= 1 then
    return false
  end
  redis.call('COPY', key .. ':copy', key, 'REPLACE')
  redis.call('DEL', key .. ':copy')
  return true
end

local function trim_output(base, id, max_bytes, keep_ms)
  local key = base .. 'job:' .. id .. ':output'
  local _, last = output_span(redis.call('XREVRANGE', key, '+', '-', 'COUNT', 1)[1])
  -- Find the oldest chunk to keep. Usually that is one of the first, so start with a page of one entry and double it.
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
  -- The recorded size tells what happened earlier: 0 for a new stream, and below STREAM_BYTES for a compacted stream.
  local before = read_output_size(base, id)
  local is_compact = last < FIRST_NODE_BYTES and before < STREAM_BYTES and (before > 0 or compact_stream(key))
  index_output(base, id, last - start + (is_compact and COMPACT_STREAM_BYTES or STREAM_BYTES), keep_ms)
end
