import json
import os
import signal
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from echomq._stopping import interrupts
from echomq.engine.session.retry_aio import AsyncRetrier
from tests.simulator.checker import check
from tests.simulator.generator import generate
from tests.simulator.history import Enqueue, Interrupt, Run, Step, Wait
from tests.simulator.plan import POLL, REFUSAL, SYNC, Call, Event, Options, Plan
from tests.simulator.runner import simulate
from tests.simulator.shrinker import shrink

pytestmark = pytest.mark.usefixtures("refreeze_gc")

HERE = Path(__file__).parent


def run_command(*arguments: str) -> str:
    command = [sys.executable, "-m", "tests.simulator", *arguments]
    environ = os.environ | {"PYTHONHASHSEED": "random"}
    return subprocess.run(command, cwd=HERE.parents[1], env=environ, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_fixed_seeds_keep_every_promise_and_are_mostly_accepted() -> None:
    histories = [simulate(generate(seed)) for seed in range(2, 10)]
    assert [check(history) for history in histories] == [{}] * len(histories)
    outcomes = [enqueue.outcome for history in histories for enqueue in history.all(Enqueue)]
    assert outcomes.count("refused") < len(outcomes) / 4


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(HERE.glob("plans/*.json")), ids=lambda path: path.stem)
def test_a_plan_that_once_failed_keeps_every_promise(path: Path) -> None:
    assert check(simulate(msgspec.json.decode(path.read_bytes(), type=Plan))) == {}


@pytest.mark.parametrize("fault", ["kill", "freeze", "partition", "outage", "deploy"])
def test_a_fault_makes_a_running_job_start_again(fault: str) -> None:
    events = [
        Event(0.5, "enqueue", [Call(1, "a", work=8)]),
        Event(1, fault, worker=0, seconds=5),
        Event(1.1, "deploy", seconds=30),
    ]
    history = simulate(Plan(1, {"a": {}}, events if fault == "freeze" else events[:2]))
    assert [run.outcome == "success" for run in history.all(Run)] == [False, True]
    assert check(history) == {}


def test_a_killed_worker_leaves_the_real_sigterm_handler_alone() -> None:
    handler = signal.getsignal(signal.SIGTERM)
    simulate(Plan(1, {"a": {}}, [Event(0.5, "enqueue", [Call(1, "a", work=8)]), Event(1, "kill", worker=0)]))
    assert signal.getsignal(signal.SIGTERM) is handler


@pytest.mark.parametrize(("blocks", "seconds"), [(False, 0.25), (True, 2)])
def test_a_timeout_reaches_a_thread_when_it_resumes(blocks: bool, seconds: float) -> None:
    call = Call(1, "a", work=2, blocks=blocks, ignores_timeout=True, waits=True)
    history = simulate(
        Plan(1, {"a": {SYNC: True, "timeout": 0.25, "max_attempts": 1}}, [Event(0.5, "enqueue", [call])])
    )
    [run], [interrupt], [wait] = history.all(Run), history.all(Interrupt), history.all(Wait)
    assert seconds <= interrupt.start - run.start <= seconds + POLL
    assert (wait.answer, check(history)) == ("failed", {})


@pytest.mark.parametrize("is_sync", [False, True])
def test_a_step_that_repeats_because_its_result_was_refused_is_found(
    monkeypatch: pytest.MonkeyPatch, is_sync: bool
) -> None:
    refusal = Event(0.6, REFUSAL, seconds=0.9, options={"code": "MISCONF"})
    task: dict[str, Any] = {"timeout": 0.7} | ({SYNC: True} if is_sync else {})  # It times out during the refusal.
    plan = Plan(1, {"a": task}, [Event(0.5, "enqueue", [Call(1, "a", steps=["step"])]), refusal])
    assert check(simulate(plan)) == {}

    monkeypatch.setattr("echomq.features.steps.attempt._SUCCESSES", ())
    assert "finished_steps_do_not_repeat" in check(simulate(plan))


def test_a_job_that_pauses_without_bound_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = [Call(1, "a", outcomes=["rate_limited"] * 4), Call(2, "a")]
    plan = Plan(1, {"a": {"max_attempts": 1}}, [Event(0.5, "enqueue_many", calls)], concurrency=1)
    assert check(simulate(plan)) == {}
    monkeypatch.setattr("tests.simulator.application.MAX_PAUSES", 100)
    assert "repeated_pauses_are_bounded" in check(simulate(plan))


def test_a_timeout_that_lands_in_echomq_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    call = Call(1, "a", steps=["progress"])
    plan = Plan(1, {"a": {SYNC: True, "timeout": 0.002}}, [Event(0.5, "enqueue", [call])], latency=0.02)
    assert check(simulate(plan)) == {}
    enter = interrupts.Interrupt.call
    monkeypatch.setattr(interrupts.Interrupt, "call", lambda self, _, *args, **kw: enter(self, True, *args, **kw))
    assert "timeouts_fail_only_their_own_attempt" in check(simulate(plan))


def test_a_job_that_a_resend_repeats_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def resend_blindly(self: AsyncRetrier, enqueues: Any) -> None:
        await self._resend(enqueues)

    calls = [Event(0.5 + number / 5, "enqueue", [Call(number, "a")]) for number in range(1, 13)]
    # The seed decides which replies are lost.
    plans = [Plan(seed, {"a": {}}, [Event(0.5, "lose_replies", seconds=3), *calls]) for seed in range(1, 10)]
    with monkeypatch.context() as patch:
        patch.setattr(AsyncRetrier, "_resend_unconfirmed", resend_blindly)
        plan = next(plan for plan in plans if "finished_jobs_do_not_repeat" in check(simulate(plan)))
    assert check(simulate(plan)) == {}


def test_each_life_of_a_job_that_is_created_again_is_checked() -> None:
    calls = [Call(1, "a", outcomes=["fail"]), Call(2, "a", steps=["step", "sleep"])]
    history = simulate(Plan(1, {"a": {}}, [Event(0.5, "always", calls), Event(4, "workflows.retry", job=1)]))
    visits = [step for step in history.all(Step) if step.kind == "step"]
    assert ([step.is_executed for step in visits], check(history)) == ([True, False, True, False], {})
    visits[-1].is_executed = True
    assert "finished_steps_do_not_repeat" in check(history)


def test_a_batch_that_starts_before_it_can_fill_is_found() -> None:
    history = simulate(Plan(1, {"a": {"max_size": 4}}, [Event(0.5, "enqueue", [Call(1, "a")])]))
    assert check(history) == {}
    history.all(Run)[0].start -= 0.5
    assert "batches_fill_within_their_bounds" in check(history)


@pytest.mark.slow
@pytest.mark.parametrize("interval", [0.7, 0.3], ids=["within the capacity", "beyond the capacity"])
def test_one_job_lanes_neither_starve_a_busy_lane_nor_shrink_its_batches(interval: float) -> None:
    def simulate_calls(task: Options) -> list[Run]:
        """Return one run for each call of the task, while a new lane gets a job at every interval."""
        backlog = [Call(100 + n, "a", options={"lane": "busy"}, work=1) for n in range(7 * task.get("max_size", 1))]
        quiet = [Call(1 + n, "a", options={"lane": f"quiet{n}"}, work=1) for n in range(30)]
        events = [Event(1 + n * interval, "enqueue", [call]) for n, call in enumerate(quiet)]
        history = simulate(Plan(1, {"a": task}, [Event(0.5, "enqueue_many", backlog), *events], concurrency=2))
        return [run for run in history.all(Run) if run.serial not in run.batch[1:]]

    def count_most_overtakers(calls: list[Run]) -> int:
        places = [place for place, run in enumerate(calls) if run.lane == "busy"]
        return max(later - earlier - 1 for earlier, later in pairwise(places))

    batches = simulate_calls({"max_size": 32, "max_wait": 0.2, "per_lane": True})
    assert [len(run.batch) for run in batches if run.lane == "busy"] == [32] * 7
    assert next(run.start for run in batches if run.lane == "quiet0") < 3  # It loses the slots that are freed at 1.5.
    # The server lets ten new lanes go first, and more if they arrive faster than the worker runs them.
    assert count_most_overtakers(batches) <= max(10, count_most_overtakers(simulate_calls({})))


@pytest.mark.slow
@pytest.mark.parametrize(("max_size", "workers", "concurrency"), [(2, 1, 2), (4, 1, 2), (8, 1, 1), (4, 2, 1)])
def test_one_job_lanes_that_are_released_do_not_starve_a_busy_lane(
    max_size: int, workers: int, concurrency: int
) -> None:
    """About 15 new lanes are waiting at all times, which is more than the workers hold in their open batches."""
    lanes, slots = 100, workers * concurrency
    backlog = [Call(200 + n, "a", options={"lane": "busy"}, work=1) for n in range(10 * max_size)]
    quiet = [Call(1 + n, "a", options={"lane": f"quiet{n}"}, work=1) for n in range(lanes)]
    events = [Event(1 + max(0, n - 15) / slots, "enqueue", [call]) for n, call in enumerate(quiet)]
    tasks: dict[str, Options] = {"a": {"max_size": max_size, "max_wait": 0.2, "per_lane": True}}
    plan = Plan(1, tasks, [Event(0.5, "enqueue_many", backlog), *events], workers=workers, concurrency=concurrency)

    calls = [run for run in simulate(plan).all(Run) if run.serial not in run.batch[1:]]
    places = [place for place, run in enumerate(calls) if run.lane == "busy"]
    # The busy lane waits for the lanes that are in line and ten more, and for a second round if its job is released.
    assert max(later - earlier - 1 for earlier, later in pairwise(places)) <= 2 * (15 + 10)


@pytest.mark.slow
def test_seeds_replay_exactly_in_another_process_after_other_seeds() -> None:
    longer = run_command("--start", "2", "--seeds", "12", "--trace", "--trace").splitlines()
    shorter = run_command("--start", "4", "--seeds", "10", "--trace", "--trace").splitlines()
    assert shorter[1:-1] == longer[-len(shorter) + 1 : -1]
    assert json.loads(shorter[-1]) == {"seeds": 10, "failed": 0, "late": 0}


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    def fails(plan: Plan) -> bool:
        is_ordered = "ordered" in plan.tasks.get("a", {}).get("limit", {})
        return is_ordered and any(call.task == "a" and "fail" in call.outcomes for call in plan.calls.values())

    plan = shrink(next(filter(fails, map(generate, range(1000)))), fails)
    [event] = plan.events
    assert event.calls == [Call(event.calls[0].number, "a", outcomes=["fail"])]
    assert plan == Plan(plan.seed, {"a": {"limit": {"ordered": True}}}, [event])
