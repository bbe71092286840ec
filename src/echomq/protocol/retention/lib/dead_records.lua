-- Measure a queue's dead jobs for the memory budget. Returns their estimated bytes, their number, and a function that
-- returns the bytes and id of the job at a position, oldest first.
--@use try_read
--@use hash_bytes
--@use estimate_total
local function dead_records(base)
  local count = try_read('ZCARD', base .. 'dead') or 0
  local function read_at(position)
    local id = redis.call('ZRANGE', base .. 'dead', position, position)[1]
    local key = base .. 'job:' .. id
    -- Besides the row, assume 100 bytes for the entry in `dead` and for each log line.
    return 100 + hash_bytes(key) + 100 * (try_read('LLEN', key .. ':logs') or 0), id
  end
  return estimate_total(count, read_at), count, read_at
end
