-- list_workers: List the workers whose report has not expired.
--
-- Keys:
--   workers  worker ids by expiry (zset)
-- Reply:
--   `["workers", [id, expiry, ...]]`: up to 10000 workers, with the expiry in Unix ms as a string
--
-- Each running worker renews its entry with `report_worker`, so this lists the live workers. A tool then fetches their
-- status reports with `read_reports`.
--@use now_ms
--@use read_key

local from = now_ms() + 1
return { 'workers', read_key('ZRANGE', workers_key, from, '(inf', 'BYSCORE', 'LIMIT', 0, 10000, 'WITHSCORES') }
