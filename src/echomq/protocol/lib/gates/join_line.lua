-- Put a job into the line of an ordered gate. The caller has checked the type of the key.
--
-- The score is the time in the job's id, so a job that joins late finds its place by age. With `is_last`, the score is
-- raised as far as necessary, because the order of arrival must not depend on the clocks of producers.
--@use format_int
--@use minted_at
--@use byte_less
local function join_line(line_key, id, is_last)
  local score = minted_at(id)
  if is_last then
    local last = redis.call('ZRANGE', line_key, -1, -1, 'WITHSCORES')
    score = last[1] and math.max(score, last[2] + (byte_less(last[1], id) and 0 or 1)) or score
  end
  redis.call('ZADD', line_key, format_int(score), id)
end
