-- browse: Read one page of a sorted set of jobs.
--
-- Keys:
--   set           pending, active, schedule, dead or a lane (zset)
-- Args:
--   limit         maximum entries, 1 to 1000
--   newest_first  1 for descending order, or empty
--   after_score   last score of the previous page, verbatim, or empty
--   after_id      last id of the previous page, or empty
-- Reply:
--   `[[id, score], ...]`: members strictly after the cursor, with scores as strings
--
-- The cursor stays valid if its member is removed.
--@use parse_limit
--@use read_page

return read_page(set_key, parse_limit('limit', limit, 100), newest_first == '1', after_score, after_id)
