-- Leave a notice that a job will not run, if anyone has subscribed. Call it after a first write that is allowed at
-- maxmemory. It cannot fail: a list of the wrong type loses the notice.
local function add_discard(base, id, reason, detail)
  if redis.call('EXISTS', base .. 'subscribed:discards') == 1 then
    local key = base .. 'notices:discards'
    local length = redis.pcall('RPUSH', key, id .. '\0' .. reason .. '\0' .. string.sub(detail or '', 1, 256))
    if type(length) == 'number' and length > 100000 then
      redis.call('LTRIM', key, -100000, -1)
    end
  end
end
