-- Delete a job's output and its index entries. It cannot fail, and its first write is allowed at maxmemory.
--@use index_output
local function delete_output(base, id)
  redis.call('DEL', base .. 'job:' .. id .. ':output')
  redis.pcall('ZREM', base .. 'outputs', id)
  redis.pcall('ZREM', base .. 'outputs:written', id)
  index_output(base, id)
end
