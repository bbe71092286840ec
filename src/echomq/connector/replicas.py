"""Decide how many replicas must have a write, so that a failover cannot undo it. No I/O.

Any replica may be promoted, so all of them must have the write. `WAIT` only takes a number, and counts every replica
that replies. A replica with priority 0 is therefore waited for too, or it would stand in for one that can be promoted.

A primary cannot tell a promoted replica from a dead one. If the number fell as soon as a replica disconnected, the
others would go on confirming a primary that has been replaced. The number is the larger of two counts:

- The replicas that the sentinels or the cluster list, and have not declared down. They include a promoted one, even for
  a process that has only just started. A single address has no such list.
- The replicas that the primary has heard from in the last few seconds. They include one that has just been added or
  has come back, which the sentinels or the cluster may not know yet.
"""

import re
from collections.abc import Callable
from itertools import zip_longest
from typing import Final

from echomq.connector.commands import command_call

INFO_REPLICATION: Final = command_call((b"INFO", b"replication"))

_MAX_SILENCE_S: Final = 5.0
"""How long a replica counts after the primary last heard from it. Even an idle one reports once a second."""

_ONLINE_REPLICA: Final = re.compile(rb"ip=([^,]*),port=(\d+),state=online,offset=\d+,lag=(\d+)")


class RecentReplicas:
    """Counts the replicas that one primary has recently heard from.

    Attributes:
        connected: The `host:port` of those that were still connected at the last update.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.connected: set[bytes] = set()
        self._clock = clock
        # Item n is the last time at which more than n replicas were alive. Their addresses need not be distinct.
        self._alive_at: list[float] = []

    def update(self, info: bytes) -> None:
        """Record the primary's reply to `INFO_REPLICATION`."""
        now, online = self._clock(), _ONLINE_REPLICA.findall(info)
        self.connected = {b"%b:%b" % (host, port) for host, port, lag in online if int(lag) < _MAX_SILENCE_S}
        heard_at = sorted((now - int(lag) for _, _, lag in online), reverse=True)
        self._alive_at = [max(times) for times in zip_longest(heard_at, self._alive_at, fillvalue=float("-inf"))]

    def count(self) -> int:
        """Return how many replicas are not yet presumed dead."""
        oldest = self._clock() - _MAX_SILENCE_S
        return sum(alive_at > oldest for alive_at in self._alive_at)
