-- scan_jobs: Examine one batch of jobs, and return the rows of those that may match a filter.
--
-- Keys:
--   base          the queue's key prefix
-- Args:
--   source        `pending`, `active`, `dead`, `tag`, `schedule`, or one of `retrying`, `delayed` and `blocked`
--   tag           the tag to look up if that is the source, or empty
--   group         only jobs of this lane, or empty
--   limit         maximum jobs and lanes to examine, 1 to 1000
--   backwards     1 for descending order within each set, or empty
--   after_group   the position from the previous reply, or empty
--   after_score   likewise
--   after_id      likewise
--   {text}        bytes that the payload must contain
--   {binary}      bytes that it may contain instead
-- Reply:
--   `[examined, position, [[position, examined, at, row], ...]]`: a position is `[group, score, id]`, or `[]` at the end
--
-- `pending` walks the flat set and then the lanes in byte order. `blocked` is the part of the `schedule` set with an
-- infinite score, and the source `schedule` is the rest, which `retrying` and `delayed` divide.
--
-- `row` is a list of fields and values, which is empty if the job is gone or corrupt. `at` is the job's score in
-- `schedule` or `active`. A payload that mentions `zlib` may be compressed, and counts as containing everything. The batch
-- ends early after 4 MiB have been read.
--@use parse_limit
--@use try_read
--@use read_page
--@use is_retrying

local find, row_prefix, is_backwards = string.find, base_key .. 'job:', backwards == '1'
local jobs_left, bytes_left = parse_limit('limit', limit, 1000), 4194304
local examined, found = 0, {}
local has_conditions = group ~= '' or #ARGV >= more_args_at

local function may_match(job_key)
  local row = redis.pcall('HMGET', job_key, 'payload', 'group')
  local payload = row[1]
  if not payload then
    return source == 'tag' -- The job may be in the history.
  end
  bytes_left = bytes_left - #payload
  for pos = more_args_at, #ARGV, more_args_width do
    local text, binary = ARGV[pos], ARGV[pos + 1]
    if not (find(payload, text, 1, true) or (binary ~= text and find(payload, binary, 1, true))
      or find(payload, 'zlib', 1, true)) then
      return false
    end
  end
  return group == '' or row[2] == group
end

local function examine(lane, id, score)
  local job_key = row_prefix .. id
  examined, jobs_left = examined + 1, jobs_left - 1
  if (source == 'retrying' or source == 'delayed') and is_retrying(job_key) ~= (source == 'retrying') then
    return
  end
  if has_conditions and not may_match(job_key) then
    return
  end
  local row, at = try_read('HGETALL', job_key) or {}, score
  for i = 2, #row, 2 do
    -- With conditions the payload has been counted. Counting it again would reveal that it contains the text.
    bytes_left = bytes_left - (has_conditions and row[i - 1] == 'payload' and 0 or #row[i])
  end
  if source == 'tag' then
    at = try_read('ZSCORE', base_key .. 'schedule', id) or try_read('ZSCORE', base_key .. 'active', id) or '0'
  end
  found[#found + 1] = { { lane, score, id }, examined, at, row }
end

-- Examine a page that has one more job than is left. Returns the position if the batch ends before the page does.
local function examine_page(lane, page)
  for i = 1, #page do
    examine(lane, page[i][1], page[i][2])
    if i < #page and (jobs_left <= 0 or bytes_left <= 0) then
      return { lane, page[i][2], page[i][1] }
    end
  end
  return nil
end

local function scan_set(name, lane)
  local score = lane == after_group and after_score or ''
  local page = read_page(base_key .. name, jobs_left + 1, is_backwards, score, after_id)
  jobs_left = jobs_left - (#page == 0 and lane ~= '' and 1 or 0)
  return examine_page(lane, page)
end

local function scan_schedule()
  local is_blocked = source == 'blocked'
  local score = after_score == '' and is_blocked ~= is_backwards and 'inf' or after_score
  local page = read_page(base_key .. 'schedule', jobs_left + 1, is_backwards, score, after_id)
  for i = #page, 1, -1 do
    page[i] = (page[i][2] == 'inf') == is_blocked and page[i] or nil
  end
  return examine_page('', page)
end

local function scan_lanes()
  local lanes = try_read('ZRANGE', base_key .. 'lanes', '[' .. after_group, '+', 'BYLEX', 'LIMIT', 0, jobs_left + 1)
  for _, lane in ipairs(lanes or {}) do
    local is_over = jobs_left <= 0 or bytes_left <= 0
    local position = is_over and { lane, '', '' } or scan_set('g:' .. lane .. ':pending', lane)
    if position then
      return position
    end
  end
  return nil
end

local function scan_tag()
  local from, to, order = '[' .. tag .. ' ', '(' .. tag .. '!', {}
  if is_backwards then
    from, to, order = to, from, { 'REV' }
  end
  from = after_id == '' and from or '(' .. tag .. ' ' .. after_id
  local page = redis.call('ZRANGE', base_key .. 'tags', from, to, 'BYLEX', 'LIMIT', 0, jobs_left + 1, unpack(order))
  for i = 1, #page do
    page[i] = { string.sub(page[i], #tag + 2), '0' }
  end
  return examine_page('', page)
end

local position
if source == 'tag' then
  position = scan_tag()
elseif source == 'active' or source == 'dead' then
  position = scan_set(source, '')
elseif source ~= 'pending' then
  position = scan_schedule()
elseif group ~= '' then
  position = scan_set('g:' .. group .. ':pending', group)
else
  position = after_group == '' and scan_set('pending', '') or scan_lanes()
end
return { examined, position or {}, found }
