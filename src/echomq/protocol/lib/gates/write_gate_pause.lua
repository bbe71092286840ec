-- Store a pause in the form that read_gate_pause returns, or delete it if `pause` is nil. This is safe as a script's
-- first write, even at maxmemory.
--@use format_int
local function write_gate_pause(base, name, pause)
  redis.call('HDEL', base .. 'gate_pause_info', name)
  if pause then
    redis.call(
      'HSET',
      base .. 'gate_pause_info',
      name,
      format_int(pause.duration) .. ' ' .. pause.by .. ' ' .. pause.probe
    )
    redis.call('ZADD', base .. 'gate_pauses', pause.ends_at == math.huge and 'inf' or format_int(pause.ends_at), name)
  else
    redis.call('ZREM', base .. 'gate_pauses', name)
  end
end
