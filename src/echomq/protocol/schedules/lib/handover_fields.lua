-- When a deploy moves a schedule to another queue, `hand_over_schedule` packs these fields of its hash into a string,
-- and `register_schedule` unpacks them at the new location. The string is the next run and then these values, each
-- followed by `|`. The first six fields say when the schedule runs, and the rest are its pause and its statistics.
local handover_fields = {
  'every_ms',
  'phase_ms',
  'cron',
  'zone',
  'skipped',
  'repeated',
  'paused',
  'fires',
  'dropped',
  'last_tick',
  'last_at',
}
