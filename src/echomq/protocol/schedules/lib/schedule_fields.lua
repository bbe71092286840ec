-- The fields of a periodic schedule's hash that load_schedule and `list_schedules` read, in the order of the latter's
-- reply. A hash with none of them is treated as missing.
--
--   every_ms to repeated   when it runs: an interval, or a cron expression with its zone and daylight saving rules
--   template to priority   the payload, sub-queue, attempt limit and priority of its jobs; `options` has the rest
--   missed to overlap      what to do about overdue runs, and while the previous job is unfinished
--   source, declared_at    the application whose code defines the schedule, and when a worker registered or linked it
--   unique                 the key that keeps its jobs unique
--   fires to last_at       how many runs have and have not created a job, and the last job
local schedule_fields = {
  'every_ms',
  'phase_ms',
  'cron',
  'zone',
  'skipped',
  'repeated',
  'template',
  'group',
  'max_attempts',
  'priority',
  'missed',
  'grace_ms',
  'most',
  'overlap',
  'source',
  'unique',
  'paused',
  'fires',
  'dropped',
  'last_id',
  'last_tick',
  'last_at',
  'declared_at',
  'options',
}
