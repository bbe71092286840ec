-- Return the error reply for a job whose row, the key `job:<id>`, is not a hash. Clients match on this text.
local function corrupt_row_error(id)
  return redis.error_reply('WRONGTYPE the row of ' .. id .. ' is not a hash')
end
