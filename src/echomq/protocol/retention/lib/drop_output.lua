-- Drop one batch of output beyond `keep` bytes, and return the reply of drop_records.
--
-- The output of finished jobs goes first. `skipped` counts two passes over `outputs`: the first finds the jobs that have
-- finished since the last sweep, and the second cuts the output of the others to an equal share.
--@use read_fields
--@use try_read
--@use delete_output
--@use trim_output
--@use mark_output_lost
local function drop_output(base, keep, skipped)
  local call, open_key, done_key, dropped, work = redis.call, base .. 'outputs', base .. 'outputs:done', 0, 0
  while work < 100 and select(3, read_output_size(base, 'total')) > keep do
    local count, id = call('ZCARD', open_key), call('ZRANGE', done_key, 0, 0)[1]
    local is_finished = id ~= nil
    if not id then
      if skipped >= 2 * count then
        break
      end
      id = call('ZRANGE', open_key, skipped % count, skipped % count)[1]
      is_finished = not read_fields(base .. 'job:' .. id, 'attempts').attempts
    end
    local bytes, keep_ms = read_output_size(base, id)
    local share = keep / math.max(count, 1) - 5000
    if not is_finished and (skipped < count or (share > 0 and bytes <= share + 5000)) then
      skipped = skipped + 1
    elseif not is_finished and share > 0 and (try_read('XLEN', base .. 'job:' .. id .. ':output') or 0) > 0 then
      trim_output(base, id, share, keep_ms)
      dropped, skipped, work = dropped + 1, skipped + 1, work + bytes / 10000
    else
      delete_output(base, id)
      mark_output_lost(base, id)
      dropped, skipped = dropped + 1, skipped >= count and math.max(skipped - 1, 0) or skipped
    end
    work = work + 1
  end
  return { dropped, skipped }
end
