-- list_marks: Read the latest deploys and losses of data.
--
-- Keys:
--   marks  deploys and losses by time (zset)
-- Reply:
--   `[mark, time, ...]`: up to 200, oldest first
--
-- A worker adds `deploy <time of the previous deploy> <release>` with `add_markers`. See also `check_continuity`.
--@use read_key

return read_key('ZRANGE', marks_key, '-200', '-1', 'WITHSCORES')
