-- get_move: Read where a job was moved within the last day.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    job id
-- Reply:
--   `moved_to`: that field of the deleted job, or an empty string
--@use read_key

return read_key('GET', base_key .. 'moved_to:' .. id) or ''
