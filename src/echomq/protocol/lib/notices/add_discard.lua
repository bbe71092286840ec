-- Leave a notice that asks a worker to run the `on_discard` hooks for a job, if the application has any. Call it after
-- a first write that is allowed at maxmemory. It cannot fail: a list of the wrong type loses the notice.
local function add_discard(base, id, reason, detail, payload)
  if redis.call('EXISTS', base .. 'subscribed:discards') == 1 then
    local key = base .. 'notices:discards'
    -- The limit leaves room for an encrypted reason, which would be unreadable if it were cut.
    detail = (detail or '') .. '\0'
    detail = string.sub(detail, 1, math.min(string.find(detail, '\0', 1, true) - 1, 8192))
    local length = redis.pcall('RPUSH', key, table.concat({ id, reason, detail, payload or nil }, '\0'))
    if length == 1 then -- Workers read until the list is empty, so only the first notice is announced.
      redis.pcall('PUBLISH', base .. 'notices', '')
    elseif type(length) == 'number' and length > 100000 then
      redis.call('LTRIM', key, -100000, -1)
    end
  end
end
