-- Apply the options of a newly created or moved job that affect other keys than the job's own hash, which must exist.
-- `options` comes from parse_options. This never fails the script.
--
--   tags      are added to the index that searches use
--   gate      names the limit of the job's task or key, and is stored in the job's hash
--   ordered   puts the job at the end of that gate's line, whose jobs run one after another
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
