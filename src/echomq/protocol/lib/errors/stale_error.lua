-- Return the error reply for a worker that tries to acknowledge or extend a job that it no longer holds, for example
-- because its lease expired and another worker has claimed the job.
--
-- The code EMQSTALE is followed by a sentence because the server would prefix a one-word error with ERR.
local function stale_error()
  return redis.error_reply('EMQSTALE the token is not the current one, or the job is not leased')
end
