-- get_summaries: Read the fields shown in job listings for up to 1000 jobs.
--
-- Keys:
--   base           the queue's key prefix
-- Args:
--   error_bytes    truncate errors to this length
--   payload_bytes  omit longer payloads, or 0 to read none
--   {id}           job id
-- Reply:
--   `[entry, ...]`: per job, `[attempts, group, died_at, last_error, payload]`, "gone" or "broken" (corrupt row)
--
-- Missing fields are null. The reply stops after 4 MiB have been read, with at least one entry; request the rest again.
--@use parse_int
--@use parse_counter
--@use map_rows

local max_error, max_payload = parse_int('error_bytes', error_bytes, 0), parse_int('payload_bytes', payload_bytes, 0)
local fields = { 'attempts', 'group', 'died_at', 'last_error' }
if max_payload > 0 then
  fields[5] = 'payload'
end

return map_rows('get_summaries', base_key, more_args_at, fields, function(row)
  local attempts, died_at, reason, payload = row[1], row[3], row[4], row[5] or false
  return {
    parse_counter(attempts) and attempts or '0',
    row[2],
    died_at and parse_counter(died_at) and died_at or false,
    reason and string.sub(reason, 1, max_error),
    payload and #payload <= max_payload and payload,
  }, #(reason or '') + #(payload or '')
end)
