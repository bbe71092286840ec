-- Index a job's tags and attach it to its gate, given the table of parse_options. The row must exist. It cannot fail.
--@use index_tags
local function apply_options(job_key, options)
  local base, id = string.match(job_key, '^(.-}:)job:(.*)$')
  if options.tags then
    index_tags(base, id, options.tags)
  end
  if options.gate then
    --@use pick_gate
    local gate = pick_gate(base, options.gate, id)
    redis.call('HSET', job_key, 'gate', gate)
    if options.ordered then
      --@use join_line
      join_line(base, gate, id, true)
    end
  end
end
