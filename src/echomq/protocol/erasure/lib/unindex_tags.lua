-- Remove erased jobs from the index by which a search finds jobs with a tag. `erase` and `erase_records` use this. It
-- cannot fail, and is allowed at maxmemory.
--
-- Each ARGV from the position `first` on describes one job: "a b JOB1" is the job JOB1 with the tags `a` and `b`. That
-- string is a member of `tags:due` or `tags:done`, which track when to clean up the index. The index itself, `tags`,
-- has "a JOB1" and "b JOB1".
local function unindex_tags(base, first)
  for pos = first, #ARGV do
    local member = ARGV[pos]
    local id = string.match(member, '^.* (.*)$') or member
    if redis.call('EXISTS', base .. 'job:' .. id) == 0 then -- The id may have been enqueued again.
      redis.pcall('ZREM', base .. 'tags:due', member)
      redis.pcall('ZREM', base .. 'tags:done', member)
      for tag in string.gmatch(member, '([^ ]+) ') do
        redis.pcall('ZREM', base .. 'tags', tag .. ' ' .. id)
      end
    end
  end
end
