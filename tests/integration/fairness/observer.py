"""An observer of limits: one script reads the counts, the limits and what is in flight at one instant of the server."""

from collections.abc import Sequence
from typing import cast

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.support.connection import RawConnection

__all__ = ["LimitObserver"]


class LimitObserver:
    """Looks over a connection of its own. `most` is the highest number of each lane that was ever seen in flight."""

    def __init__(self, unix_path: str, keys: QueueKeys) -> None:
        self._wire = RawConnection(unix_path)
        self._keys = keys
        self.checks = 0
        self.peak_by_lane: dict[str, int] = {}
        self.peak_active = 0

    def close(self) -> None:
        self._wire.close()

    def check(self) -> None:
        """Look once. Raises `AssertionError` for a limit that is exceeded, or a count that is not the truth."""
        keys = self._keys
        reply = self._wire.execute(
            b"EVAL", _LOOK, 5, keys.active, keys.group_active, keys.group_limit, keys.meta, keys.base
        )
        assert not isinstance(reply, ErrorReply), reply
        flying, ceiling, lanes = cast("tuple[int, bytes, Sequence[tuple[bytes, int, bytes, bytes]]]", reply)
        self.checks += 1
        self.peak_active = max(self.peak_active, flying)
        assert not ceiling or flying <= int(ceiling), f"{flying} are in flight under a ceiling of {int(ceiling)}"
        for group, truth, counted, limit in lanes:
            self.peak_by_lane[group.decode()] = max(self.peak_by_lane.get(group.decode(), 0), truth)
            assert truth == int(counted), f"{truth} of {group!r} are in flight, and {counted!r} are counted"
            assert not limit or truth <= int(limit), f"{truth} of {group!r} are in flight under a limit of {limit!r}"


_LOOK = b"""
local active, gactive, glimit, meta, base = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local truth, order = {}, {}
local function see(group)
  if not truth[group] then truth[group] = 0; order[#order + 1] = group end
end
local ids = redis.call('ZRANGE', active, 0, -1)
for _, id in ipairs(ids) do
  local group = redis.call('HGET', base .. 'job:' .. id, 'group')
  if group then see(group); truth[group] = truth[group] + 1 end
end
local counted = redis.call('HGETALL', gactive)
for i = 1, #counted, 2 do see(counted[i]) end
local out = {}
for _, group in ipairs(order) do
  local count, limit = redis.call('HGET', gactive, group) or '0', redis.call('HGET', glimit, group) or ''
  out[#out + 1] = {group, truth[group], count, limit}
end
return {#ids, redis.call('HGET', meta, 'concurrency') or '', out}
"""
