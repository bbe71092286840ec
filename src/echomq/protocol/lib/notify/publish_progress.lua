-- Publish a `progress` event on the queue's pub/sub channel `events`. A failed publish is ignored, because readers also
-- find the stored report.
--@use to_utf8
local function publish_progress(base, id, report)
  local event = cjson.encode({ event = 'progress', job = to_utf8(id), progress = to_utf8(report) })
  redis.pcall('PUBLISH', base .. 'events', event)
end
