-- Add a job to the tag index, given a payload whose first key is `$tags`. See docs/protocol/search.md.
--
-- Errors are ignored because the job has already been stored.
local function index_tags(job_key, payload)
  local text = string.match(payload, '^{"%$tags": ?"([^"]*)"')
  if not text then -- A msgpack string: fixstr, str 8 or str 16.
    local kind, first, second = string.byte(string.sub(payload, 8, 10) .. '\0\0\0', 1, 3)
    local at, length = 9, kind - 160
    if kind == 217 then
      at, length = 10, first
    elseif kind == 218 then
      at, length = 11, first * 256 + second
    elseif length < 0 or length > 31 then
      return
    end
    text = string.sub(payload, at, at + length - 1)
  end
  local base, id = string.match(job_key, '^(.-}:)job:(.*)$')
  local tags, entries = {}, {}
  for tag in string.gmatch(string.sub(text, 1, 4104), '[^ ]+') do
    if #tags < 8 then
      tags[#tags + 1], entries[#entries + 1], entries[#entries + 2] = tag, '0', tag .. ' ' .. id
    end
  end
  local record = table.concat(tags, ' ') .. ' ' .. id
  if #tags > 0 and type(redis.pcall('ZADD', base .. 'tags:due', '0', record)) == 'number' then
    redis.pcall('ZADD', base .. 'tags', unpack(entries))
  end
end
