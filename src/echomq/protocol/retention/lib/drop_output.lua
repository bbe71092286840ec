-- When memory is short, `drop_records` calls this to shrink the output that a queue's jobs have streamed toward `keep`
-- bytes. One call does a bounded amount of work. Returns the ids of the jobs whose streams were cut or deleted, and the
-- `skipped` for the next call.
--
-- There are two passes over `outputs:written`, which lists the streams, least recently written first. The first pass
-- deletes the output of jobs that are not active. The second pass cuts each remaining stream to an equal share of
-- `keep`, or deletes it if a share cannot even hold an empty stream.
--
-- The caller passes a single number from call to call, so `skipped` holds both the pass and the position in that pass.
-- With 10 streams, 0 to 9 are the first pass and 10 to 19 the second.
--@use read_fields
--@use try_read
--@use delete_output
--@use trim_output
--@use mark_output_lost
local function drop_output(base, keep, skipped)
  local call, written_key, dropped, work = redis.call, base .. 'outputs:written', {}, 0
  -- The third value of read_output_size is the size of all output of the queue.
  while work < 100 and select(3, read_output_size(base, 'total')) > keep do
    local count = call('ZCARD', written_key)
    if skipped >= 2 * count then
      break
    end
    local is_first_pass, position = skipped < count, skipped % count
    local id = call('ZRANGE', written_key, position, position)[1]
    local is_active = read_fields(base .. 'job:' .. id, 'state').state == 'active'
    local bytes, keep_ms = read_output_size(base, id)
    local share = keep / count
    -- `room` is what a share leaves for the contents, after the fixed overhead of a stream.
    local room = share - (bytes < STREAM_BYTES and COMPACT_STREAM_BYTES or STREAM_BYTES)
    if is_active and (is_first_pass or bytes <= share) then
      skipped = skipped + 1
    elseif is_active and room > 0 and (try_read('XLEN', base .. 'job:' .. id .. ':output') or 0) > 0 then
      trim_output(base, id, room, keep_ms)
      dropped[#dropped + 1], skipped, work = id, skipped + 1, work + bytes / 10000
    else
      delete_output(base, id)
      mark_output_lost(base, id)
      dropped[#dropped + 1] = id
      -- The next stream has moved up to `position`. With one stream fewer, the second pass starts one number earlier.
      if not is_first_pass then
        skipped = skipped - 1
      end
    end
    work = work + 1
  end
  return dropped, skipped
end
