-- Return the error reply for a caller that does not hold the job. The server would prefix a one-word error with ERR.
local function stale_error()
  return redis.error_reply('EMQSTALE the token is not the current one, or the job is not leased')
end
