-- list_queues: List the registered queues of all namespaces.
--
-- Keys:
--   queues  queue names by time of last use (zset)
-- Reply:
--   `["queues", [name, ...]]`: up to 10000 names, least recently used first
--
-- Producers and workers add the queues that they use with `register_queues`, so that tools can list the queues without
-- scanning keys.
--@use read_key

return { 'queues', read_key('ZRANGE', queues_key, 0, 9999) }
