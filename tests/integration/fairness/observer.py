"""Verifies concurrency limits against atomic snapshots of the server's state."""

from collections.abc import Sequence
from typing import cast

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.support.connection import RawConnection

__all__ = ["LimitObserver"]


class LimitObserver:
    """Checks a queue over a separate connection and records the peak number of active jobs."""

    def __init__(self, unix_path: str, keys: QueueKeys) -> None:
        self._connection = RawConnection(unix_path)
        self._keys = keys
        self.checks = 0
        self.peak_by_lane: dict[str, int] = {}
        self.peak_active = 0

    def close(self) -> None:
        self._connection.close()

    def check(self) -> None:
        """Assert that no limit is exceeded and that each lane's counter matches its active jobs."""
        keys = self._keys
        reply = self._connection.execute(
            b"EVAL", _SNAPSHOT_SCRIPT, 5, keys.active, keys.group_active, keys.group_limit, keys.meta, keys.base
        )
        assert not isinstance(reply, ErrorReply), reply
        active, queue_limit, lanes = cast("tuple[int, bytes, Sequence[tuple[bytes, int, bytes, bytes]]]", reply)
        self.checks += 1
        self.peak_active = max(self.peak_active, active)
        assert not queue_limit or active <= int(queue_limit), f"{active} active jobs exceed the queue limit"
        for lane, actual, counter, limit in lanes:
            self.peak_by_lane[lane.decode()] = max(self.peak_by_lane.get(lane.decode(), 0), actual)
            assert actual == int(counter), f"lane {lane!r} has {actual} active jobs but its counter is {counter!r}"
            assert not limit or actual <= int(limit), f"lane {lane!r} has {actual} active jobs but a limit of {limit!r}"


_SNAPSHOT_SCRIPT = b"""
local active, gactive, glimit, meta, base = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local actual, order = {}, {}
local function track(group)
  if not actual[group] then actual[group] = 0; order[#order + 1] = group end
end
local ids = redis.call('ZRANGE', active, 0, -1)
for _, id in ipairs(ids) do
  local group = redis.call('HGET', base .. 'job:' .. id, 'group')
  if group then track(group); actual[group] = actual[group] + 1 end
end
local counted = redis.call('HGETALL', gactive)
for i = 1, #counted, 2 do track(counted[i]) end
local out = {}
for _, group in ipairs(order) do
  local count, limit = redis.call('HGET', gactive, group) or '0', redis.call('HGET', glimit, group) or ''
  out[#out + 1] = {group, actual[group], count, limit}
end
return {#ids, redis.call('HGET', meta, 'concurrency') or '', out}
"""
