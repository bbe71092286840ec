-- find_result_task: Find the task of a stored result in the index of results.
--
-- Keys:
--   base   the queue's key prefix
-- Args:
--   id     job id
--   task   the task at which to continue, or empty to start with the first
--   start  how many of that task's newest batches have been examined
-- Reply:
--   `["found", task]`: the index lists the result under this task
--   `["more", task, start]`: call again with these arguments
--   `["absent"]`: the index does not list the result
--
-- A stored result does not name its task. A client that has only the job's id needs the name to decode the result, and
-- calls this if the history no longer has the job. `index_results` describes the index.
--
-- A call examines about 1000 batches of the first 1000 tasks. Batches are counted from the newest, so a batch that is
-- added or dropped between two calls never causes another batch to be skipped.
--@use parse_int
--@use format_int
--@use read_key

local PAGE_SIZE, MAX_PAGES, MAX_TASKS = 100, 10, 1000
local examined = parse_int('start', start, 0)
local sizes, tasks = read_key('HGETALL', base_key .. 'results'), {}
for i = 1, math.min(#sizes, 2 * MAX_TASKS), 2 do
  if sizes[i] >= task then
    tasks[#tasks + 1] = sizes[i]
  end
end
table.sort(tasks)
if tasks[1] ~= task then
  examined = 0
end

local current, batches_left = 1, PAGE_SIZE * MAX_PAGES
while tasks[current] and batches_left > 0 do
  local list_key = base_key .. 'results:' .. tasks[current]
  local batches = read_key('LRANGE', list_key, format_int(-examined - PAGE_SIZE), format_int(-examined - 1))
  for _, batch in ipairs(batches) do
    if string.find(batch, ' ' .. id, 1, true) then
      return { 'found', tasks[current] }
    end
  end
  batches_left = batches_left - #batches
  if #batches < PAGE_SIZE then
    current, examined = current + 1, 0
  else
    examined = examined + PAGE_SIZE
  end
end
return tasks[current] and { 'more', tasks[current], examined } or { 'absent' }
