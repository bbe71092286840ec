"""Many queues served by one worker: a shift for each, which share its slots, start together and end together."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields

from echomq.worker.report import ShutdownReport
from echomq.worker.runnable import Served
from echomq.worker.share import ExclusiveSlots, SharedSlots, SlotAllocation
from echomq.worker.shift import QueueConsumer
from echomq.worker.slots import SlotPool
from echomq.worker.vitals import ConsumerHealth

__all__ = ["ConsumerSet"]


class ConsumerSet(Served):
    """Serves by a shift for each queue, made by `new_shift`. When one of them ends by itself, the others are stopped.

    `weights` say how slots are shared under load, or with `strict` only the order of the queues. `soon`
    is the loop's `call_soon`.
    """

    def __init__(
        self,
        weights: Mapping[str, int],
        new_consumer: Callable[[str, SlotAllocation], QueueConsumer],
        *,
        concurrency: int,
        strict: bool,
        call_soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        self._slots = SlotPool(weights, concurrency=concurrency, strict=strict)
        self._shifts: dict[str, QueueConsumer] = {}
        self._soon = asyncio.get_running_loop().call_soon if call_soon is None else call_soon
        self._is_telling = False
        for queue in weights:
            alone = len(weights) == 1
            share = ExclusiveSlots(concurrency) if alone else SharedSlots(self._slots, queue, self._changed)
            self._shifts[queue] = new_consumer(queue, share)

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return sum(shift.running for shift in self._shifts.values())

    def vitals(self) -> Sequence[ConsumerHealth]:
        """Return how each queue stands."""
        return [each for shift in self._shifts.values() for each in shift.vitals()]

    def asked_to_stop(self, times: int) -> None:
        """Stop gracefully (once) or at once (twice and more)."""
        for shift in self._shifts.values():
            shift.asked_to_stop(times)

    def report_now(self) -> ShutdownReport:
        """Return what is known of the jobs held, those whose end is not told as abandoned. From any thread."""
        return _together([shift.report_now() for shift in self._shifts.values()])

    async def serve(self) -> ShutdownReport:
        """Run until all have ended. Raises what made one of them crash, when all have."""
        serving = [asyncio.ensure_future(shift.serve()) for shift in self._shifts.values()]
        try:
            done, _ = await asyncio.wait(serving, return_when=asyncio.FIRST_COMPLETED)
            crashed = any(task.cancelled() or task.exception() is not None for task in done)
            self.asked_to_stop(2 if crashed else 1)
            await asyncio.wait(serving)
        except asyncio.CancelledError:
            for task in serving:
                task.cancel()
            await asyncio.wait(serving)
            raise
        return _together([task.result() for task in serving])

    def _changed(self) -> None:
        """Give slots to all jobs that wait for one, as far as they go, and have the queues that want more look.

        Those look once in a turn of the loop, however many jobs end in it.
        """
        while (name := self._slots.next_waiting()) is not None:
            self._shifts[name].start_waiting_job()
        if not self._is_telling:
            self._is_telling = True
            self._soon(self._tell)

    def _tell(self) -> None:
        self._is_telling = False
        for queue, share in self._slots.shares().items():
            if share:
                self._shifts[queue].slot_freed()


def _together(reports: Sequence[ShutdownReport]) -> ShutdownReport:
    """Return one report of all."""
    names = [field.name for field in fields(ShutdownReport)]
    return ShutdownReport(**{name: tuple(job for each in reports for job in getattr(each, name)) for name in names})
