-- The fields that a schedule keeps when it moves. The state of a handover is its score and these, each ending in `|`.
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
