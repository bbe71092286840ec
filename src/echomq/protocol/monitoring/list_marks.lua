-- list_marks: Read the latest deploys and losses of data.
--
-- Keys:
--   marks  deploys and losses by time (zset)
-- Reply:
--   `[mark, time, ...]`: up to 200, oldest first
--
-- A *mark* is an event on the timeline that operators see. A worker with newly deployed code adds
-- `deploy <time of the previous deploy> <release>` with `add_markers`. `check_continuity` adds a mark that starts with
-- `loss` when a restart or a failover has lost writes.
--@use read_key

return read_key('ZRANGE', marks_key, '-200', '-1', 'WITHSCORES')
