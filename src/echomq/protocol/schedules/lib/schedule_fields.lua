-- The fields of a schedule record, in reply order. A hash with none of them is treated as missing.
local schedule_fields = { 'every_ms', 'phase_ms', 'cron', 'zone', 'skipped', 'repeated', 'template', 'group',
  'max_attempts', 'priority', 'missed', 'grace_ms', 'most', 'overlap', 'source', 'unique', 'paused', 'fires',
  'dropped', 'last_id', 'last_tick', 'last_at', 'declared_at', 'options' }
