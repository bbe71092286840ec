-- schedule_fields: the fields of a schedule's record, in the order of docs/wire.md. A record that has none of them is none.
local schedule_fields = { 'every_ms', 'phase_ms', 'cron', 'zone', 'skipped', 'repeated', 'template', 'group',
  'max_attempts', 'missed', 'grace_ms', 'most', 'overlap', 'source', 'paused', 'fires', 'dropped', 'last_id',
  'last_tick', 'last_at', 'declared_at' }
