-- Delete the output that a job has streamed to its readers, and the job's entries in the three indexes of output. This
-- never fails the script. Its first write is a deletion, which the server allows at maxmemory.
--@use index_output
local function delete_output(base, id)
  redis.call('DEL', base .. 'job:' .. id .. ':output')
  redis.pcall('ZREM', base .. 'outputs', id)
  redis.pcall('ZREM', base .. 'outputs:written', id)
  -- Without a size, this removes the job from `outputs:sizes`.
  index_output(base, id)
end
