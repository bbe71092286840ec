"""Elects a leader among interchangeable workers, so that not all of them do their queues' periodic cleanup (sweeps).

Workers are interchangeable if they have the same queues and the same code. The leader holds a key on the server that
expires after a *term* of up to 12 seconds, and keeps renewing it. The other workers, the *followers*, try to take the
key just as often.

The election only saves work. Every cleanup step is atomic on the server, so two leaders do no harm, and a worker that
is in doubt acts as the leader. A term is shorter than a job's lease. If the leader dies, another worker has therefore
taken over by the time that the dead leader's jobs can be recovered.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from echomq._utils.clock import SYSTEM_RANDOM
from echomq.engine.session.session import Session
from echomq.engine.worker.service import Service
from echomq.errors import EchoMQError
from echomq.protocol.maintenance.calls import lead_sweeps

_MAX_TERM_MS: Final = 12_000
_RENEWALS_PER_TERM: Final = 2.4


class Leadership(Service):
    """Stands in the election for the duration of an `async with` block.

    Attributes:
        is_leader: False only while another worker is known to lead.
        consumer_count: The number of the worker's `QueueConsumer` objects, normally one per queue.
        on_contact: Called after each reply from the server, if one server holds all queues. This tells the code that
            recovers expired leases that the server is up.
    """

    exit_timeout_ms = 500

    def __init__(
        self, session: Session, namespace: str | None, group: str, *, consumer_count: int, lease_ms: int
    ) -> None:
        super().__init__("leadership")
        self.is_leader = True
        self.consumer_count = consumer_count
        self.on_contact: list[Callable[[], None]] = []
        self._connections = session.aio
        self._candidacy = namespace, group, SYSTEM_RANDOM.token_hex(8)
        self._term_ms = min(lease_ms // 2, _MAX_TERM_MS)

    def gap_ms(self, interval_ms: float) -> float:
        """Return the minimum time between two runs of a periodic service that each queue has.

        The leader serves every queue in every interval. A follower serves about one queue per interval, so a follower
        with five queues waits for at least four intervals between two runs for the same queue.
        """
        return 0 if self.is_leader else interval_ms * (self.consumer_count - 1)

    async def _serve(self) -> None:
        while not self.is_stopping:
            await self._campaign()
            await self._sleep(self._term_ms / _RENEWALS_PER_TERM)
        if self.is_leader:
            with suppress(EchoMQError):  # Resign. If that fails, the term runs out by itself.
                await self._connections.run(lead_sweeps(*self._candidacy, ttl_ms=0))

    async def _campaign(self) -> None:
        try:
            self.is_leader = bool(await self._connections.run(lead_sweeps(*self._candidacy, ttl_ms=self._term_ms)))
        except EchoMQError as error:  # The other services log the error.
            # When in doubt, act as the leader. But if the only server is down, keep the current role. Otherwise all
            # workers would be leaders when the outage ends, and sweep at once.
            self.is_leader |= not (error.is_transient and self.has_one_server())
            return
        for callback in self.on_contact if self.has_one_server() else ():
            callback()

    def has_one_server(self) -> bool:
        """Return whether all queues are known to be on one server."""
        connector = self._connections.existing_connector
        return connector is not None and connector.is_single_node
