-- get_move: Read where a job was moved within the last day.
--
-- Keys:
--   base  the queue's key prefix
-- Args:
--   id    job id
-- Reply:
--   `moved_to`: `<target queue> <copy id> <previous state> <previous score>`, or an empty string
--
-- Moving a job to another queue replaces it with a copy that has a new id, and `finish_move` leaves this note. A client
-- calls this when it finds a job missing, to learn whether the job continues elsewhere.
--@use read_key

return read_key('GET', base_key .. 'moved_to:' .. id) or ''
