"""Shifts that share slots: in whatever order things happen, no job waits beside a free slot, nor a queue unheard."""

from collections.abc import Callable
from functools import partial
from typing import cast

from hypothesis import given, settings
from hypothesis import strategies as st

from echomq.worker.consumer import ConsumerSet, QueueConsumer
from echomq.worker.slots import SlotAllocation


class FakeShift:
    """Asks as a real one does: at once when it may, else when it is told to look again."""

    def __init__(self, share: SlotAllocation) -> None:
        self.share = share
        self.running = self.waiting = self.promised = 0
        self.size: int | None = None
        """Of the ask that is on its way."""
        self.may_look = True
        self.told = 0
        self.is_stuck = False
        """Whether something else than the slots stands against an ask."""

    def begin_waiting(self) -> None:
        self.waiting -= 1
        self.running += 1
        self.may_look = True

    def slot_freed(self) -> None:
        self.told += 1
        self.may_look = True

    def look(self, free: int, *, is_kept: bool) -> None:
        """Ask, if the share lets it. `free`: as many slots there are in all that are not taken and not promised."""
        self.may_look = False
        most = self.share.free()
        if self.is_stuck:
            self.share.yield_share()
        elif most and is_kept:
            self.size = 1
        elif most:
            self.size, self.promised = most, min(most, max(0, free))
            self.share.reserve(most)

    def answer(self, jobs: int, *, is_backlogged: bool) -> None:
        assert self.size is not None
        for _ in range(min(self.size, jobs)):
            if self.share.acquire():
                self.running += 1
                self.promised -= self.promised > 0
            else:
                self.waiting += 1
        self.size, self.promised, self.may_look = None, 0, True
        self.share.fetch_finished(is_backlogged=is_backlogged)


class Scene:
    def __init__(self, concurrency: int, weights: list[int], *, strict: bool) -> None:
        self.concurrency = concurrency
        self.all: list[FakeShift] = []
        queues = dict(zip("abcd", weights, strict=False))
        self.soon: list[Callable[[], None]] = []
        ConsumerSet(queues, self._new_shift, concurrency=concurrency, strict=strict, call_soon=self.soon.append)

    def _new_shift(self, _queue: str, share: SlotAllocation) -> QueueConsumer:
        self.all.append(FakeShift(share))
        return cast("QueueConsumer", self.all[-1])

    @property
    def free(self) -> int:
        return self.concurrency - sum(shift.running + shift.promised for shift in self.all)

    def moves(self, number: int, *, yes: bool) -> list[Callable[[], None]]:
        """Return all that may happen next."""
        moves: list[Callable[[], None]] = [partial(self._turn, self.all[number % len(self.all)])]
        for shift in self.all:
            if shift.size is not None:
                moves.append(partial(shift.answer, number, is_backlogged=yes))
            elif shift.may_look:
                moves.append(partial(shift.look, self.free, is_kept=True))
                moves.append(partial(shift.look, self.free, is_kept=False))
            if shift.running:
                moves.append(partial(self._end, shift))
            if shift.waiting:
                moves.append(partial(self._lose, shift))
        return moves

    def _turn(self, shift: FakeShift) -> None:
        shift.is_stuck, shift.may_look = not shift.is_stuck, True

    def _end(self, shift: FakeShift) -> None:
        shift.running -= 1
        shift.share.release()  # all that may ask are told, this one too

    def _lose(self, shift: FakeShift) -> None:
        shift.waiting -= 1
        shift.share.discard_waiting()
        shift.may_look = True

    def turn(self) -> None:
        """Have the loop turn once."""
        now, self.soon[:] = [*self.soon], []
        for act in now:
            act()

    def check(self) -> None:
        assert sum(shift.running for shift in self.all) <= self.concurrency
        assert self.free <= 0 or not any(shift.waiting for shift in self.all), "a job waits beside a free slot"
        for shift in self.all:
            looks = shift.size is not None or shift.may_look or shift.is_stuck
            assert looks or not shift.share.free(), "a queue might ask, and nobody told it"
        at_rest = not any(shift.size is not None or shift.may_look for shift in self.all)
        if at_rest and self.free > 0:
            assert all(shift.is_stuck for shift in self.all), "a slot is kept for one that cannot use it"


STEPS = st.lists(st.tuples(st.integers(0, 999), st.integers(0, 9), st.booleans()), min_size=40, max_size=60)


@settings(max_examples=500)
@given(st.integers(1, 9), st.lists(st.integers(1, 9), min_size=2, max_size=4), st.booleans(), STEPS)
def test_whatever_happens_every_slot_is_used(
    concurrency: int,
    weights: list[int],
    strict: bool,
    steps: list[tuple[int, int, bool]],
) -> None:
    scene = Scene(concurrency, weights, strict=strict)
    for choice, number, yes in steps:
        moves = scene.moves(number, yes=yes)
        moves[choice % len(moves)]()
        scene.turn()
        scene.check()


def test_all_jobs_that_wait_begin_when_a_promise_is_over() -> None:
    scene = Scene(5, [1, 1, 1], strict=False)
    asks, *calm = scene.all
    asks.look(5, is_kept=False)
    for shift in calm:
        shift.look(0, is_kept=True)
        shift.answer(1, is_backlogged=True)
    assert [shift.waiting for shift in calm] == [1, 1]
    asks.answer(0, is_backlogged=False)
    assert [shift.running for shift in calm] == [1, 1]


def test_a_queue_that_cannot_ask_leaves_the_slots_to_the_others() -> None:
    scene = Scene(2, [1, 1], strict=False)
    stuck, other = scene.all
    for shift in scene.all:
        shift.look(scene.free, is_kept=False)
        shift.answer(0, is_backlogged=True)
    scene.all[1].share.acquire()  # so that the first one is dealt the next slot
    other.running += 1
    assert other.share.free() == 0
    stuck.is_stuck = True
    stuck.look(1, is_kept=False)
    scene.turn()
    assert other.share.free() == 1
    assert other.may_look


def test_of_many_jobs_that_end_in_one_turn_of_the_loop_each_queue_is_told_once() -> None:
    scene = Scene(8, [1, 1, 1], strict=False)
    for shift in scene.all:
        shift.look(scene.free, is_kept=False)
        shift.answer(9, is_backlogged=True)
    scene.turn()
    busy = scene.all[0]
    assert busy.running == 8
    before = [shift.told for shift in scene.all]
    for _ in range(8):
        busy.running -= 1
        busy.share.release()
    scene.turn()
    assert [shift.told - was for shift, was in zip(scene.all, before, strict=True)] == [1, 1, 1]
