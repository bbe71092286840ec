-- Add a job to the tag index, given its tags separated by spaces. See docs/protocol/search.md.
--
-- Errors are ignored because the job has already been stored.
local function index_tags(base, id, text)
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
