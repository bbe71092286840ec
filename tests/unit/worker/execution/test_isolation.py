"""Coroutines that end without waiting share a task; each that waits has one of its own."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from typing import Any

import pytest

from echomq.worker.execution import coroutines
from echomq.worker.execution.coroutines import Crew
from echomq.worker.job import ActiveJob
from tests.unit.worker.helpers import make_claimed, wait_until

WHO: ContextVar[int | None] = ContextVar("who", default=None)

Body = Callable[[ActiveJob], Coroutine[Any, None, None]]


class Scene:
    """Runs `body` for each of some holds, and knows which ended, in order."""

    def __init__(self, body: Body, count: int) -> None:
        self.body = body
        self.holds = [ActiveJob.from_claim(make_claimed(n), deadline_ms=0) for n in range(count)]
        self.ended: list[int] = []
        self.tasks: dict[int, asyncio.Task[object] | None] = {}
        self.crew = Crew(self._make)
        for hold in self.holds:
            self.crew.add(hold)

    async def _make(self, hold: ActiveJob) -> None:
        hold.is_started = True
        number = self.number(hold)
        self.tasks[number] = asyncio.current_task()
        assert hold.asyncio_task is asyncio.current_task(), "the loop's watch names the job that holds it up by this"
        try:
            await self.body(hold)
        finally:
            assert asyncio.current_task() is self.tasks[number]
            self.ended.append(number)

    def number(self, hold: ActiveJob) -> int:
        return self.holds.index(hold)

    async def all_ended(self) -> None:
        await wait_until(lambda: len(self.ended) == len(self.holds))


async def nothing(hold: ActiveJob) -> None:
    pass


async def test_those_that_do_not_wait_share_a_task_and_run_in_order_in_one_turn_of_the_loop() -> None:
    scene = Scene(nothing, 50)
    assert not scene.ended, "nothing begins inside `add`"
    await asyncio.sleep(0)
    assert not scene.ended, "what this turn sends leaves before they begin"
    await asyncio.sleep(0)
    assert scene.ended == list(range(50))
    assert len(set(scene.tasks.values())) == 1
    assert all(hold.cancel is None for hold in scene.holds), "nobody cancels the task over one that has ended"


async def test_one_alone_begins_in_the_next_turn_of_the_loop() -> None:
    scene = Scene(nothing, 1)
    await asyncio.sleep(0)
    assert scene.ended == [0]


async def test_more_may_be_added_at_any_time_also_beside_one_that_waits() -> None:
    gate = asyncio.Event()

    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) == 1:
            await gate.wait()

    scene = Scene(body, 1)
    await scene.all_ended()
    for number in (1, 2):
        scene.holds.append(ActiveJob.from_claim(make_claimed(number), deadline_ms=0))
        scene.crew.add(scene.holds[-1])
        await wait_until(lambda: number in scene.tasks)  # noqa: B023 - it is awaited here
    assert scene.ended == [0, 2]
    gate.set()
    await scene.all_ended()


async def test_each_has_a_context_of_its_own_also_after_it_has_waited() -> None:
    WHO.set(-1)
    seen: list[tuple[int | None, ...]] = []

    async def body(hold: ActiveJob) -> None:
        before = WHO.get()
        WHO.set(scene.number(hold))
        if scene.number(hold) in (2, 3):
            await asyncio.sleep(0)
            seen.append((scene.number(hold), WHO.get()))
        seen.append((before,))

    scene = Scene(body, 5)
    await scene.all_ended()
    assert seen.count((-1,)) == 5
    assert (2, 2) in seen
    assert (3, 3) in seen
    assert WHO.get() == -1


async def test_one_that_waits_keeps_the_task_and_the_others_have_their_own() -> None:
    gate = asyncio.Event()

    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) in (1, 3):
            await gate.wait()

    scene = Scene(body, 5)
    await wait_until(lambda: scene.ended == [0, 2, 4])
    assert scene.tasks[0] is scene.tasks[1]
    assert len({scene.tasks[n] for n in range(1, 5)}) == 4
    gate.set()
    await scene.all_ended()


async def test_a_timeout_that_began_before_the_first_wait_ends_it() -> None:
    late: list[int] = []

    async def body(hold: ActiveJob) -> None:
        try:
            async with asyncio.timeout(0.001):
                await asyncio.Event().wait()
        except TimeoutError:
            late.append(scene.number(hold))

    scene = Scene(body, 3)
    await scene.all_ended()
    assert sorted(late) == [0, 1, 2]


async def test_what_a_future_brings_arrives_be_it_a_value_or_an_error() -> None:
    loop = asyncio.get_running_loop()
    futures = [loop.create_future() for _ in range(2)]
    got: list[object] = []

    async def body(hold: ActiveJob) -> None:
        got.append(await futures[0])
        try:
            await futures[1]
        except ValueError as error:
            got.append(error)

    scene = Scene(body, 1)
    loop.call_soon(futures[0].set_result, 9)
    error = ValueError("no")
    loop.call_later(0.001, futures[1].set_exception, error)
    await scene.all_ended()
    assert got == [9, error]


async def test_a_cancellation_reaches_the_one_that_waits_and_it_may_go_on() -> None:
    got: list[str] = []

    async def body(hold: ActiveJob) -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            got.append(str(error))
        await asyncio.sleep(0)

    scene = Scene(body, 2)
    await wait_until(lambda: all(hold.cancel is not None for hold in scene.holds))
    await asyncio.sleep(0)
    for hold in scene.holds:
        assert hold.cancel is not None
        hold.cancel("stop")
    await scene.all_ended()
    assert got == ["stop", "stop"]


async def test_what_is_cancelled_before_it_begins_never_begins() -> None:
    gate = asyncio.Event()

    async def body(hold: ActiveJob) -> None:
        scene.holds[2].cancelled_by_worker = True
        await gate.wait()

    scene = Scene(body, 4)
    scene.holds[0].cancelled_by_worker = True
    await wait_until(lambda: 3 in scene.tasks)
    gate.set()
    await wait_until(lambda: len(scene.ended) == 2)
    assert set(scene.tasks) == {1, 3}


async def test_one_that_cancels_its_own_task_and_ends_does_not_cancel_the_next() -> None:
    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) == 0:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
        else:
            await asyncio.sleep(0)

    scene = Scene(body, 3)
    await scene.all_ended()
    assert scene.tasks[0] is not scene.tasks[1]


async def test_the_loop_turns_between_two_that_take_long(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(coroutines, "monotonic", lambda: now[0])
    turns: list[list[int]] = []

    async def body(hold: ActiveJob) -> None:
        asyncio.get_running_loop().call_soon(lambda: turns.append([*scene.ended]))
        now[0] += 0.003

    scene = Scene(body, 4)
    await scene.all_ended()
    await asyncio.sleep(0)
    assert turns == [[0, 1], [0, 1], [0, 1, 2, 3], [0, 1, 2, 3]]


async def test_one_that_raises_against_its_contract_takes_no_other_with_it() -> None:
    told: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: told.append(context["exception"]))

    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) == 1:
            raise ZeroDivisionError

    scene = Scene(body, 4)
    await scene.all_ended()
    assert scene.ended == [0, 1, 2, 3]
    scene.holds.append(ActiveJob.from_claim(make_claimed(4), deadline_ms=0))
    scene.crew.add(scene.holds[-1])
    await scene.all_ended()
    assert [type(error) for error in told] == [ZeroDivisionError]


def by_hand(loop: asyncio.AbstractEventLoop, steps: Coroutine[Any, Any, Any], **how: Any) -> asyncio.Task[Any]:
    """Take the first step at once, as `asyncio.eager_task_factory` does."""
    try:
        rest: Coroutine[Any, Any, Any] = go_on(steps, steps.send(None))
    except StopIteration:
        rest = asyncio.sleep(0)
    return asyncio.Task(rest, loop=loop, **how)


async def go_on(steps: Coroutine[Any, Any, Any], awaited: object) -> None:
    await coroutines._go_on(steps, copy_context(), awaited)


@pytest.mark.parametrize("factory", [by_hand, getattr(asyncio, "eager_task_factory", None)])
async def test_a_task_factory_that_begins_at_once_changes_nothing(factory: Any) -> None:
    if factory is None:
        pytest.skip("this Python has no asyncio.eager_task_factory")
    gate = asyncio.Event()

    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) in (1, 3):
            await gate.wait()

    loop = asyncio.get_running_loop()
    loop.set_task_factory(factory)
    try:
        scene = Scene(body, 5)
        assert not scene.tasks, "nothing begins inside `add`"
        await wait_until(lambda: scene.ended == [0, 2, 4])
        gate.set()
        await scene.all_ended()
        scene.holds.append(ActiveJob.from_claim(make_claimed(5), deadline_ms=0))
        scene.crew.add(scene.holds[-1])
        await scene.all_ended()
    finally:
        loop.set_task_factory(None)


def cancel_all_but(*kept: asyncio.Task[object] | None) -> None:
    for task in asyncio.all_tasks() - set(kept):
        task.cancel()


async def test_where_somebody_cancels_all_tasks_before_they_begin_others_take_their_place() -> None:
    this, gate = asyncio.current_task(), asyncio.Event()

    async def body(hold: ActiveJob) -> None:
        if scene.number(hold) == 0:
            loop = asyncio.get_running_loop()
            loop.call_soon(cancel_all_but, this, asyncio.current_task())  # the others have theirs by then
        await gate.wait()

    scene = Scene(body, 4)
    cancel_all_but(this)
    await wait_until(lambda: len(scene.tasks) == 4)
    gate.set()
    await scene.all_ended()
    assert len(set(scene.tasks.values())) == 4
