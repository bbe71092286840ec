-- declare: Keep a worker's declarations alive, and report which declaration of each subject is in effect.
--
-- Keys:
--   declarations  `<release> <version> <epoch> <location> <previous location>` by subject (hash)
--   releases      releases by expiry (zset)
--   declarers     `<release> <worker>` by expiry (zset)
-- Args:
--   release       identifies everything that the worker declares
--   worker        worker id
--   ttl_ms        how long the worker counts as live, at most an hour; 0 to withdraw it, or empty to only read
--   {subject}     what is declared, up to 10000
--   {version}     identifies the declared value
--   {location}    where that value is stored
-- Reply:
--   `[[version, epoch, location, previous location], ...]`: one per subject; empty if no live release holds it
--
-- During a deploy, old and new workers may define different schedules and limits. This script decides whose definitions
-- apply. Each worker calls it every few seconds. A *subject* is one such definition, for example `limits mail`. Workers
-- with the same definitions form a *release*, which is live while any of its workers is.
--
-- A newly deployed release takes over all its subjects. After that, a release only takes a subject whose holder is no
-- longer live, so two overlapping releases do not alternate. A release counts as new if it has not been live for a
-- minute, which is longer than a restart of its workers takes.
--
-- The *epoch* of a subject rises whenever its version changes, so it shows which of two definitions is newer. The
-- previous location tells a worker where to find a schedule that has moved. No argument but a subject may contain a
-- space.
--@use parse_int
--@use now_ms
--@use format_int
--@use read_key

local call, now = redis.call, now_ms()
local ttl = ttl_ms ~= '' and parse_int('ttl_ms', ttl_ms, 0, 3600000) or nil
if #ARGV - more_args_at + 1 > 10000 * more_args_width then
  return redis.error_reply('ERR declare takes at most 10000 subjects')
end
read_key('HLEN', declarations_key) -- type check
local member, forgotten = release .. ' ' .. worker, now - 60000
local is_new = tonumber(read_key('ZSCORE', releases_key, release) or 0) <= forgotten
local expired = read_key('ZRANGE', declarers_key, '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)

-- ZREM first: it is allowed at maxmemory, and so is every write after the first.
if ttl then
  call('ZREM', declarers_key, member, unpack(expired))
  call('ZREM', releases_key, release, unpack(call('ZRANGE', releases_key, 0, forgotten, 'BYSCORE', 'LIMIT', 0, 100)))
  local expiry = now + ttl
  if ttl > 0 then
    call('ZADD', declarers_key, format_int(expiry), member)
  else
    -- The worker is stopping, so its release now expires with the last of its other workers.
    local live = call('ZRANGE', declarers_key, now, '+inf', 'BYSCORE', 'LIMIT', 0, 10000, 'WITHSCORES')
    for i = 1, #live, 2 do
      expiry = string.sub(live[i], 1, #release + 1) == release .. ' ' and tonumber(live[i + 1]) or expiry
    end
  end
  call('ZADD', releases_key, format_int(expiry), release)
end

local liveness = {}
local function is_live(name)
  if liveness[name] == nil then
    local expiry = tonumber(call('ZSCORE', releases_key, name) or 0)
    if ttl and ttl > 0 and expiry > now + ttl then -- The clock has gone back.
      call('ZADD', releases_key, format_int(now + ttl), name)
    end
    liveness[name] = expiry > now
  end
  return liveness[name]
end

-- Read the subjects 1000 at a time, and take over those that the caller's release is entitled to.
local reply, entries = {}, nil
for i = more_args_at, #ARGV, more_args_width do
  if #reply % 1000 == 0 then
    local subjects = {}
    for pos = i, math.min(i + 999 * more_args_width, #ARGV), more_args_width do
      subjects[#subjects + 1] = ARGV[pos]
    end
    entries = call('HMGET', declarations_key, unpack(subjects))
  end
  local stored = entries[#reply % 1000 + 1] or ''
  local holder, version, epoch, location, previous = string.match(stored, '^(%S+) (%S+) (%d+) (%S*) (%S*)$')
  local is_held = holder and is_live(holder)
  if ttl and ttl > 0 and (is_new or not is_held) then
    if version ~= ARGV[i + 1] then
      -- The epoch is at least the current time, so that it still rises after the server has lost its data.
      epoch = format_int(math.max(now, tonumber(epoch or 0) + 1))
      previous = location ~= ARGV[i + 2] and location or ''
    end
    is_held, version, location = true, ARGV[i + 1], ARGV[i + 2]
    call('HSET', declarations_key, ARGV[i], table.concat({ release, version, epoch, location, previous }, ' '))
  end
  reply[#reply + 1] = is_held and { version, epoch, location, previous } or {}
end
return reply
