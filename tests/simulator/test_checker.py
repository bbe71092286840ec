"""Each check passes on a real history, and fails once that has been changed to break its promise."""

import re
from collections.abc import Callable
from copy import deepcopy
from functools import cache
from itertools import permutations
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.simulator.checker import CHECKS, LATE_START, check
from tests.simulator.checks.facts import Facts
from tests.simulator.history import (
    BareToken,
    ClockTrial,
    Details,
    Effect,
    Erasure,
    Exposure,
    History,
    Hook,
    Interrupt,
    KeptFailures,
    KeptResults,
    Leftovers,
    Lookup,
    Read,
    Run,
    Seen,
    Stay,
    Step,
    TaskErasure,
    Usage,
    Wait,
    Write,
)
from tests.simulator.plan import (
    ALWAYS,
    FAILOVER,
    KEY_LIMITED,
    MAIN,
    OTHER,
    PAUSE_KEY,
    RESUME_KEY,
    SYNC,
    Call,
    Event,
    Jump,
    Options,
    Plan,
    Statement,
)
from tests.simulator.runner import simulate
from tests.support.files import find_files

pytestmark = pytest.mark.usefixtures("refreeze_gc")

PLAN = Plan(
    seed=1,
    concurrency=20,
    hooks=True,
    erases=True,
    tasks={
        "plain": {},
        "ordered": {"limit": {"ordered": True}},
        "rated": {"limit": {"rate": "2/s"}},
        "unique": {"unique": {}},
        "debounced": {"unique": {"debounce": 1}},
        "again": {},
        "single": {"limit": {"concurrency": 1}},
        "metered": {"limit": {"cost": "cost", "cost_quota": ["10/1s"]}},
        "batch": {"max_size": 2, "max_wait": 0.2},
    },
    events=[
        Event(
            0.5, "enqueue", [Call(1, "plain", work=0.1, outcomes=["retry"], waits=True, emits=True, reader="resuming")]
        ),
        Event(0.5, "enqueue", [Call(2, "plain", outcomes=["fail"])]),
        Event(0.5, "enqueue_many", [Call(3, "ordered", work=1), Call(4, "ordered", work=1)]),
        Event(0.5, "enqueue_many", [Call(5, "rated"), Call(6, "rated")]),
        Event(0.5, "enqueue_many", [Call(7, "unique", work=0.2), Call(8, "unique")]),
        Event(0.5, "enqueue_many", [Call(9, "debounced"), Call(10, "debounced")]),
        Event(0.5, "enqueue_many", [Call(11, "batch"), Call(12, "batch")]),
        Event(0.5, "enqueue", [Call(13, "plain", steps=["step", "sleep", "wait_for_signal"])]),
        Event(0.5, "chain", [Call(14, "plain", work=0.1), Call(15, "plain")]),
        Event(0.5, "enqueue", [Call(16, "plain", options={"delay": 3})]),
        Event(0.5, "schedule", [Call(17, "plain")], options={"every": 1}),
        Event(0.5, "enqueue_many", [Call(20, "again"), Call(21, "again")]),
        Event(0.5, "enqueue_many", [Call(22, "metered"), Call(23, "metered", cost=10)]),
        Event(1.2, "jobs.cancel", job=16),
        Event(2.0, "enqueue", [Call(18, "unique")]),
        Event(2.0, "enqueue", [Call(19, "plain")]),
        Event(2.5, "jobs.signal", job=13),
        Event(2.6, "bulk.rerun", state="completed", task="again"),
        Event(2.8, "enqueue", [Call(24, "metered")]),
        Event(2.9, "enqueue_many", [Call(number, "single", work=0.1) for number in range(30, 35)]),
    ],
)


PROGRAM = [
    Statement("step", "a", options=["undo"]),
    Statement("step", "b", options=["irreversible"]),
    Statement("call", "c", options=["undo"]),
    Statement("sleep", "d"),
    Statement("call", "e", options=["undo"]),
    Statement("compensate", "f", [Statement("wait_for_signal", "g")], [Statement("step", "h")]),
]
PROGRAM_PLAN = Plan(
    1, {"a": {}}, [Event(0.5, "enqueue", [Call(1, "a", program=PROGRAM)]), Event(4, "jobs.cancel", job=1)]
)
RETRIED_PLAN = Plan(
    1,
    {"a": {"max_attempts": 1}},
    [
        Event(
            0.5,
            "enqueue",
            [
                Call(
                    1,
                    "a",
                    program=[
                        Statement("step", "a", options=["undo"], undo_failures=1),
                        Statement("step", "b", failures=1),
                    ],
                )
            ],
        ),
        Event(2, "jobs.reprocess", job=1),
        Event(3, "jobs.reprocess", job=1),
        Event(4, "jobs.reprocess", job=1, options={"force": True}),
    ],
)


LANES_PLAN = Plan(
    1,
    {"a": {}},
    [
        Event(0.5, "enqueue_many", [Call(n, "a", options={"lane": f"l{n % 2}"}, work=1) for n in range(1, 15)]),
        Event(5, "enqueue", [Call(15, "a", options={"lane": "quiet"})]),
    ],
    concurrency=1,
)


FAILOVER_PLAN = Plan(
    1,
    {"a": {}, "ordered": {"limit": {"ordered": True}}},
    [
        Event(0.5, "enqueue", [Call(1, "a", steps=["step", "step", "sleep"], waits=True)]),
        Event(0.5, "enqueue_many", [Call(2, "ordered", work=0.1), Call(3, "ordered", work=0.1)]),
        Event(0.5, "chain", [Call(4, "a", work=0.1), Call(5, "a")]),
        Event(0.5, "outbox", [Call(6, "a", options={"delay": 9})]),
        Event(1, "jobs.cancel", job=6, remote=True),
        Event(3.8, "enqueue", [Call(7, "a", options={"delay": 0.4}, work=1)]),
        Event(4, FAILOVER, seconds=0.5, options={"detached": True}),
    ],
)


@cache
def history_of_a_failover() -> History:
    history = simulate(FAILOVER_PLAN)
    assert check(history) == {}
    return history


@cache
def history_of_lanes() -> History:
    history = simulate(LANES_PLAN)
    assert check(history) == {}
    return history


@cache
def retried_history() -> History:
    return simulate(RETRIED_PLAN)


@cache
def real_history(*, of_program: bool = False) -> History:
    return simulate(PROGRAM_PLAN if of_program else PLAN)


def effect(facts: Facts, kind: str, name: str) -> Effect:
    return [each for each in facts.history.all(Effect) if (each.kind, each.name) == (kind, name)][-1]


def add_to_last_run(facts: Facts, kind: str, name: str) -> Effect:
    last = facts.runs[-1]
    return facts.history.add(
        Effect(start=last.end, end=last.end, serial=last.serial, kind=kind, name=name, succeeds=True, argument=2)
    )


def run(facts: Facts, number: int, index: int = 0) -> Run:
    return [run for run in facts.runs if run.number == number][index]


def last_step(facts: Facts, kind: str) -> Step:
    return [step for step in facts.history.all(Step) if step.kind == kind][-1]


def wait(facts: Facts, number: int) -> Wait:
    return next(wait for wait in facts.history.all(Wait) if wait.number == number)


def read(facts: Facts, kind: str) -> Read:
    return next(read for read in facts.history.all(Read) if read.kind == kind)


def details(facts: Facts, number: int) -> Details:
    return next(details for _, _, listed, details in facts.inspections() if listed.number == number)


def writes(facts: Facts, number: int) -> list[Write]:
    return [write for write in facts.history.all(Write) if write.job_id == facts.enqueues[number].job_id]


def change(record: object, **fields: object) -> object:
    for name, value in fields.items():
        setattr(record, name, value)
    return record


BREAKS: dict[str, Callable[[Facts], object]] = {
    "nothing_crashes": lambda f: change(run(f, 1), outcome="unplanned KeyError()"),
    "accepted_jobs_end": lambda f: change(run(f, 5), outcome="error"),
    "refused_jobs_never_run": lambda f: change(f.enqueues[1], outcome="refused"),
    "dead_jobs_have_a_reason": lambda f: change(run(f, 2), outcome="error"),
    "finished_jobs_do_not_repeat": lambda f: change(run(f, 1), outcome="success"),
    "attempts_do_not_overlap": lambda f: change(run(f, 1, 1), start=0.55, end=0.65),
    "attempts_end_with_their_outcome": lambda f: change(f.claim_of(run(f, 1)), cancelled_at=0),
    "only_failures_use_attempts": lambda f: change(run(f, 13, 1), retries=1),
    "repeated_pauses_are_bounded": lambda f: [
        change(run(f, 1), outcome="rate_limited"),
        change(f.claim_of(run(f, 1)), ended_by="delay"),
    ],
    "jobs_do_not_start_early": lambda f: change(run(f, 1, 1), start=1.5),
    "expired_jobs_do_not_start": lambda f: change(f.enqueues[4].call, options={"expires_in": 0.3}),
    "only_timeouts_and_requests_interrupt": lambda f: change(f.enqueues[3].call, options={"timeout": 0.3}),
    "timeouts_fail_only_their_own_attempt": lambda f: f.history.add(
        Interrupt(start=0.55, serials=[run(f, 1).serial], error="JobTimeoutError", is_in_echomq=False)
    ),
    "jobs_keep_their_options": lambda f: change(run(f, 1, 1), lane="red"),
    "concurrency_limits_hold": lambda f: change(run(f, 4), start=1.4),
    "quotas_hold": lambda f: change(run(f, 23), start=1.2),
    "costly_jobs_keep_their_turn": lambda f: [
        change(stay, end=4, due=4) for stay in f.jobs[run(f, 23).job_id].stays if stay.state == "scheduled"
    ],
    "limits_are_shared_by_weight": lambda f: [
        [change(stay, lane="red") for stay in f.jobs[run(f, 34).job_id].stays if stay.state == "blocked"],
        [change(run(f, number), end=run(f, number).start + 3) for number in (31, 32, 33)],
    ],
    "work_continues_after_a_clock_jump": lambda f: f.history.add(ClockTrial(start=0, end=99, jump=Jump(0, 99))),
    "ticks_keep_their_keys": lambda f: f.history.add(
        ClockTrial(start=0, end=99, jump=Jump(0, -99), ticks=[("s", -9, "a", "one"), ("s", -9, "b", "other")])
    ),
    "queue_caps_hold": lambda f: change(f.plan, caps={MAIN: 2}),
    "lanes_share_worker_time": lambda f: [change(each, end=each.start + 0.1) for each in f.runs if each.lane == "l0"],
    "quiet_lanes_go_next": lambda f: change(stays(f, 15)[0], start=4),
    "released_jobs_keep_their_turn": lambda f: [
        f.history.add(
            Stay(start=at, end=at + 1, job_id=run(f, 1).job_id, state="active", process="worker0", ended_by="release")
        )
        for at in (0.4, 1.4)
    ],
    "rate_limits_hold": lambda f: change(run(f, 6), start=0.8),
    "paused_jobs_do_not_start": lambda f: change(f.actions[0], event=Event(1.2, "jobs.pause")),
    "ordered_jobs_run_in_order": lambda f: change(run(f, 3), start=3, end=4),
    "backlog_limits_hold": lambda f: change(f.plan, limits={"max_backlog": 1}),
    "higher_priorities_go_first": lambda f: [
        change(job, state="pending", priority=index) for index, job in enumerate(f.snapshots[0].jobs.values())
    ],
    "batches_fill_within_their_bounds": lambda f: change(run(f, 11), declared={"max_size": 1}),
    "duplicates_are_dropped": lambda f: change(f.jobs[run(f, 18).job_id].stays[0], start=0.6),
    "only_duplicates_are_dropped": lambda f: change(f.enqueues[8], start=1, end=1),
    "unique_jobs_run_alone": lambda f: change(run(f, 7), end=3),
    "latest_debounced_call_runs_last": lambda f: change(run(f, 10), number=9),
    "finished_steps_do_not_repeat": lambda f: change(last_step(f, "step"), is_executed=True),
    "durable_waits_end_on_time": lambda f: change(last_step(f, "sleep"), end=1.5),
    "signals_are_received_once": lambda f: change(last_step(f, "wait_for_signal"), value=2),
    "workflows_end": lambda f: change(wait(f, 14), answer=None),
    "workflow_nodes_follow_their_dependencies": lambda f: change(run(f, 15), start=0.55),
    "schedules_fire_once_per_tick": lambda f: change(f.events[17], options={"every": 10}),
    "jobs_know_their_tick": lambda f: change(run(f, 17, 1), scheduled_at=run(f, 17).scheduled_at),
    "waiters_get_an_answer": lambda f: change(wait(f, 1), end=3),
    "hooks_report_each_end": lambda f: f.history.records.remove(f.history.all(Hook)[-1]),
    "counts_equal_listings": lambda f: f.snapshots[0].counts[MAIN].update(blocked=9),
    "totals_match_the_outcomes": lambda f: f.snapshots[-1].counts[MAIN].update(dead_lettered=0),
    "usage_matches_the_runs": lambda f: f.history.all(Usage)[0].lanes.update({(MAIN, "red"): (1, 0, 0)}),
    "waiting_jobs_are_listed_truthfully": lambda f: change(f.snapshots[0].jobs[run(f, 1).job_id], listed_as="delayed"),
    "operator_actions_take_effect": lambda f: change(f.actions[0], after=f.actions[0].before),
    "kept_results_are_never_dropped": lambda f: f.history.add(KeptResults(start=0, before=["a"], after=[])),
    "completed_jobs_are_erased_exactly": lambda f: f.history.add(
        TaskErasure(start=0, erased=["a"], before=["a"], after=["a"])
    ),
    "kept_failures_are_never_dropped": lambda f: f.history.add(KeptFailures(start=0, before=["a"], after=[])),
    "nothing_outlives_its_retention": lambda f: f.history.all(Leftovers)[-1].keys.append("emq:{main}:unique"),
    "details_match_the_history": lambda f: change(details(f, 13), attempts=9),
    "journals_list_what_happened": lambda f: details(f, 13).steps.reverse(),
    "limits_are_reported_truthfully": lambda f: change(f.snapshots[0].blockers[run(f, 4).job_id], head=None),
    "unblocked_jobs_keep_their_turn": lambda f: (
        [each["limit"].update(concurrency=1) for each in (f.plan.tasks["ordered"], run(f, 3).declared)],
        change(f.jobs[run(f, 4).job_id].stays[0], start=0.4, end=1, wait="unblocked", gate="ordered:"),
    ),
    "programs_have_the_same_effects_under_faults": lambda f: f.history.add(f.history.all(Effect)[0]),
    "programs_react_in_time": lambda f: [change(stay, due=9) for stay in f.stays if stay.wait == "sleep"],
    "retries_continue_programs": lambda f: change(f.actions[-1].event, options={}),
    "undos_run_exactly_when_due": lambda f: f.history.records.remove(effect(f, "undo", "c")),
    "undos_run_last_and_newest_first": lambda f: change(effect(f, "undo", "c"), start=effect(f, "undo", "e").start),
    "cancelled_programs_start_no_new_work": lambda f: add_to_last_run(f, "step", "h"),
    "reruns_copy_completed_jobs": lambda f: change(f.actions[2].event, task=None),
    "reruns_copy_a_job_once": lambda f: change(f.enqueues[1002].call, options=f.enqueues[1001].call.options),
    "reruns_bypass_no_limit": lambda f: change(run(f, 1001), declared={"limit": {"ordered": True}}),
    "ready_jobs_start_promptly": lambda f: change(run(f, 4), start=5, end=6),
    "ready_jobs_need_no_poll": lambda f: change(run(f, 4), start=3.5, end=4.5),
    "workers_identify_their_claims": lambda f: f.history.add(BareToken(start=0, transition="extend")),
    "output_shows_the_work_that_counted": lambda f: change(
        read(f, "fresh"), chunks=[chunk for chunk in read(f, "fresh").chunks if chunk.type != "reset"]
    ),
    "erasure_leaves_only_what_it_reports": lambda f: f.history.all(Erasure)[0].keys.append("emq:{main}:history:1"),
    "gaps_are_real": lambda f: read(f, "fresh").chunks.append(Seen("gap", None, 0, "0-0")),
    "readers_agree": lambda f: read(f, "resuming").chunks.pop(),
    "stale_attempts_add_no_chunks": lambda f: read(f, "fresh").chunks.append(read(f, "fresh").chunks[0]),
    "readers_end_with_the_job": lambda f: change(read(f, "resuming"), end=1),
    "encrypted_data_stays_hidden": lambda f: change(f.plan, keys=["old"]),
}

FAILOVER_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("only_the_current_claim_writes", lambda f: change(writes(f, 7)[-1], sent=undone_claim(f).claim)),
    ("workers_never_run_a_job_twice_at_once", lambda f: change(run(f, 7), end=9)),
    ("stored_steps_never_change", lambda f: writes(f, 1)[-2].steps.update(step0="another")),
    ("stored_steps_have_no_gaps", lambda f: [write.steps.pop("step0", "") for write in writes(f, 1)]),
    ("only_undone_steps_repeat", lambda f: change(last_step(f, "step"), is_executed=True)),
    ("only_undone_jobs_repeat", lambda f: change(run(f, 1), outcome="success")),
    ("only_undone_single_attempts_repeat", lambda f: change(run(f, 1), declared={"max_attempts": 1}, outcome="killed")),
    ("confirmed_writes_survive", lambda f: change(f.plan, durability="replicated")),
    ("confirmed_writes_survive", lambda f: [change(write, undone_at=4.5) for write in writes(f, 6)]),
    ("order_survives_failovers", lambda f: change(run(f, 2), end=3)),
    ("work_ends_after_failovers", lambda f: change(run(f, 3), outcome="interrupted")),
    ("work_ends_after_failovers", lambda f: change(f.history, has_settled=False)),
    ("answers_are_true_after_failovers", lambda f: change(wait(f, 1), answer="gone")),
    ("answers_are_true_after_failovers", lambda f: change(wait(f, 4), answer="gone")),
    ("nodes_keep_their_order_after_failovers", lambda f: change(run(f, 4), end=3)),
]


def undone_claim(facts: Facts) -> Write:
    return next(write for write in writes(facts, 7) if write.state == "active")


@pytest.mark.parametrize(("name", "damage"), FAILOVER_BREAKS)
def test_a_failover_excuses_only_what_it_has_undone(name: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_a_failover())
    damage(Facts(history))
    assert name in check(history)


THREAD: Options = {SYNC: True, "executor": "thread"}
STOP_PLAN = Plan(
    1,
    {"thread": {**THREAD, "interruptible": True}, "once": {**THREAD, "max_attempts": 1}},
    [
        Event(0.5, "enqueue_many", [Call(1, "thread", steps=["step"], work=4), Call(2, "thread", work=5)]),
        Event(0.5, "enqueue", [Call(3, "thread", options={"timeout": 0.2, "max_attempts": 2}, work=7, blocks=True)]),
        Event(0.5, "task_by_name", [Call(4, "once", work=5), Call(5, "once", work=7, blocks=True)]),
        Event(0.7, "jobs.cancel", job=1),
        Event(3, "deploy"),
    ],
    concurrency=8,
)

STOP_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("default_jobs_have_their_process", lambda f: change(run(f, 2), declared={SYNC: True, "interruptible": True})),
    ("interruptible_threads_stop", lambda f: change(run(f, 1), interrupted_at=4.5, end=4.5)),
    ("interruptible_threads_stop", lambda f: change(run(f, 2), interrupted_at=4.5, end=4.5)),
    ("interruptible_threads_stop", lambda f: change(f.claim_of(run(f, 2)), end=1)),
    ("interruptible_threads_stop", lambda f: change(run(f, 2), declared=THREAD)),
    ("interruptible_threads_stop", lambda f: change(interrupt(f, 2), is_in_echomq=True)),
    ("interruptible_threads_stop", lambda f: change(interrupt(f, 2), serials=[run(f, 2, 1).serial])),
    ("interruptible_threads_stop", lambda f: f.history.add(interrupt(f, 2))),
    ("interruptible_threads_stop", lambda f: change(last_step(f, "step"), interrupted_at=interrupt(f, 1).start)),
    ("timeouts_are_not_crashes", lambda f: change(stays(f, 3)[2], crashes=1)),
    ("only_failures_use_attempts", lambda f: change(run(f, 3, 1), retries=0)),
    ("single_attempts_do_not_start_twice", lambda f: change(f.enqueues[2].call, options={"max_attempts": 1})),
    ("dead_jobs_have_a_reason", lambda f: change(run(f, 4), declared=THREAD)),
    ("dead_jobs_have_a_reason", lambda f: change(run(f, 5), declared=THREAD)),
]


@cache
def history_of_stops() -> History:
    history = simulate(STOP_PLAN)
    assert check(history) == {}
    return history


def interrupt(facts: Facts, number: int) -> Interrupt:
    return next(each for each in facts.history.all(Interrupt) if run(facts, number).serial in each.serials)


@pytest.mark.parametrize(("name", "damage"), STOP_BREAKS)
def test_a_stopped_job_is_judged_by_its_options(name: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_stops())
    damage(Facts(history))
    assert name in check(history)


def test_a_default_job_is_only_interrupted_in_its_task_process_at_the_end_of_a_shutdown() -> None:
    events = [Event(0.5, "enqueue", [Call(1, "a", work=9, blocks=True)]), Event(1, "deploy")]
    history = simulate(Plan(1, {"a": {SYNC: True}}, events, task_processes=True))
    assert check(history) == {}
    damages: list[Callable[[Facts], object]] = [
        lambda f: change(interrupt(f, 1), start=interrupt(f, 1).start - 0.5),
        lambda f: change(interrupt(f, 1), error="SystemExit"),
        lambda f: change(run(f, 1), task_process=0),
    ]
    for damage in damages:
        damaged = deepcopy(history)
        damage(Facts(damaged))
        assert "interruptible_threads_stop" in check(damaged)


def plan_default_jobs(*, task_processes: bool) -> Plan:
    calls = [Call(number, "default" if number < 4 else "thread", work=2) for number in range(1, 6)]
    tasks: dict[str, Options] = {"default": {SYNC: True}, "thread": THREAD}
    return Plan(1, tasks, [Event(0.5, "enqueue", [call]) for call in calls], task_processes=task_processes)


@pytest.mark.parametrize(("task_processes", "expected"), [(False, 0), (True, 3)])
def test_default_jobs_get_task_processes_or_take_turns(task_processes: bool, expected: int) -> None:
    history = simulate(plan_default_jobs(task_processes=task_processes))
    assert check(history) == {}
    assert len({run.task_process for run in history.all(Run)} - {0}) == expected


def test_default_jobs_that_take_no_turns_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.engine.worker.execution.thread_turns.ThreadTurns._fits", lambda *_: True)
    assert "default_jobs_have_their_process" in check(simulate(plan_default_jobs(task_processes=False)))


def test_a_reused_process_is_noticed() -> None:
    events = [Event(at, "enqueue", [Call(at, "a")]) for at in (1, 2)]
    history = simulate(Plan(1, {"a": {SYNC: True, "reuse_process": False}}, events, workers=1, task_processes=True))
    assert check(history) == {}
    change(run(facts := Facts(history), 2), task_process=run(facts, 1).task_process)
    assert "default_jobs_have_their_process" in check(history)


def test_an_async_job_only_passes_a_released_job_that_cannot_have_the_worker_process() -> None:
    calls = [Call(1, "default", work=9), Call(2, "default"), Call(3, "async", outcomes=["snooze"])]
    events = [Event(at, "enqueue", [call]) for at, call in zip((0.5, 7, 7.002), calls, strict=True)]
    history = simulate(Plan(1, {"default": {SYNC: True}, "async": {}}, events, workers=1))
    assert check(history) == {}
    damages: list[Callable[[Facts], object]] = [
        lambda f: change(run(f, 1), end=6),
        lambda f: change(run(f, 1), task_process=1),
        lambda f: [change(each, declared=THREAD) for each in f.runs if each.number == 3],
    ]
    for damage in damages:
        damaged = deepcopy(history)
        damage(Facts(damaged))
        assert "released_jobs_keep_their_turn" in check(damaged)


KILL_PLAN = Plan(
    1,
    {"a": {}},
    [
        Event(0.5, "enqueue", [Call(1, "a", work=20)]),
        *(
            event
            for at in (6, 16, 26, 36)
            for event in (Event(at, "deploy"), Event(at + 0.8, "kill", options={"old": True}))
        ),
    ],
    workers=1,
)


KILL_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("kills_during_shutdowns_cost_nothing", lambda f: change(stays(f, 1)[2], crashes=1)),
    ("kills_during_shutdowns_cost_nothing", lambda f: change(stays(f, 1)[6], uncounted=2)),
    ("kills_during_shutdowns_cost_nothing", lambda f: change(stays(f, 1)[8], uncounted=4, crashes=0)),
]


def test_three_kills_during_shutdowns_cost_nothing() -> None:
    history = simulate(KILL_PLAN)
    assert check(history) == {}
    assert [each.retries for each in Facts(history).runs] == [0, 0, 0, 0, 1]
    for name, damage in KILL_BREAKS:
        damaged = deepcopy(history)
        damage(Facts(damaged))
        assert name in check(damaged)


RERUN_PROGRAM = [
    Statement("step", "a", options=["undo"]),
    Statement("step", "b", options=["irreversible"]),
    Statement("step", "c", is_outer=True),
    Statement("step", "d", failures=ALWAYS, options=["never_retry"]),
]
RERUN_PLAN = Plan(
    1,
    {"a": {}},
    [
        Event(0.5, "enqueue", [Call(1, "a", program=RERUN_PROGRAM)]),
        Event(2, "bulk.rerun", job=1, options={"from_step": "e"}),
        Event(3, "bulk.rerun", job=1, options={"from_step": "c"}),
        Event(4, "jobs.reprocess", job=1),
        Event(5, "jobs.remove", job=1001),
        Event(6, "bulk.rerun", job=1, options={"from_step": "c", "force": True}),
    ],
)

RERUN_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("copies_keep_the_earlier_steps", lambda f: change(f.jobs[run(f, 1001).job_id].replays[0], is_executed=True)),
    ("copies_keep_the_earlier_steps", lambda f: change(f.jobs[run(f, 1001).job_id].replays[0], value=2)),
    ("copies_keep_the_earlier_steps", lambda f: f.actions[1].event.options.update(from_step="d")),
    ("copies_repeat_the_later_steps", lambda f: f.actions[1].event.options.update(from_step="b")),
    ("copies_repeat_the_later_steps", lambda f: change(f.steps[2][0], value=1)),
    ("copies_repeat_the_later_steps", lambda f: change(f.steps[2][0], key=f.steps[1][2].key)),
    ("originals_stay_as_they_are", lambda f: stays(f, 1)[-1].last_steps.pop("c")),
    ("originals_stay_as_they_are", lambda f: f.history.add(replace(stays(f, 1)[0], start=4, end=5))),
    ("copies_share_no_undo", lambda f: change(add_to_last_run(f, "undo", "a"), argument=1)),
    ("copies_share_no_undo", lambda f: change(effect(f, "step", "a"), kind="undo")),
    ("copies_share_no_undo", lambda f: change(stays(f, 1)[-1], has_undos=True)),
    ("eligible_jobs_are_rerun_from_a_step", lambda f: f.actions[0].event.options.update(from_step="c")),
    ("eligible_jobs_are_rerun_from_a_step", lambda f: change(f.actions[1], target="another")),
    ("reruns_copy_a_job_once", lambda f: change(stays(f, 1001)[-1], end=9)),
]


@cache
def history_of_reruns() -> History:
    history = simulate(RERUN_PLAN)
    assert check(history) == {}
    return history


@pytest.mark.parametrize(("name", "damage"), RERUN_BREAKS)
def test_a_copy_is_judged_by_the_steps_of_its_original(name: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_reruns())
    damage(Facts(history))
    assert name in check(history)


KEY_PLAN = Plan(
    1,
    {"a": {"limit": {"concurrency": 2, "key": "key"}}},
    [
        Event(0.5, "enqueue", [Call(1, "a", work=0.1, outcomes=[KEY_LIMITED] * 3)]),
        Event(1, "enqueue_many", [Call(2, "a", work=0.2), Call(3, "a", work=3), Call(4, "a", work=0.2)]),
        Event(1, PAUSE_KEY, task="a", options={"key": 2}),
        Event(1.1, "enqueue_many", [Call(5, "a", key=1), Call(6, "a", key=2)]),
        Event(5, RESUME_KEY, task="a", options={"key": 2}),
    ],
)

KEY_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("paused_keys_do_not_start", lambda f: start_at(f, run(f, 1, 1), 1.2)),
    ("paused_keys_do_not_start", lambda f: start_at(f, run(f, 2), run(f, 1, 2).end + 0.5)),
    ("paused_keys_do_not_start", lambda f: start_at(f, run(f, 6), 4.5)),
    ("one_job_tries_after_a_pause", lambda f: start_at(f, run(f, 3), run(f, 2).start + 0.1)),
    ("another_job_tries_after_max_pauses", lambda f: change(run(f, 2), job_id=run(f, 1).job_id, token=3)),
    ("ready_jobs_start_promptly", lambda f: change(run(f, 5), start=4, end=4.1)),
    (LATE_START, lambda f: change(f.actions[1], start=4, end=4)),
]


def start_at(facts: Facts, moved: Run, time: float) -> None:
    change(facts.claim_of(moved), start=time)
    change(moved, start=time)


@cache
def history_of_keys() -> History:
    history = simulate(KEY_PLAN)
    assert check(history) == {}
    return history


@pytest.mark.parametrize(("name", "damage"), KEY_BREAKS)
def test_a_pause_holds_back_one_key_for_as_long_as_it_lasts(name: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_keys())
    damage(Facts(history))
    assert name in check(history)


LOOP_PLAN = Plan(
    1,
    {"a": {}},
    [
        Event(0.5, "enqueue", [Call(1, "a", steps=["iterate", "progress"], later_items=[0, 1, 2], outcomes=["error"])]),
        Event(0.5, "enqueue", [Call(2, "a", steps=["iterate"], later_items=[7, 1, 2])]),
    ],
)

LOOP_BREAKS: list[tuple[str, Callable[[Facts], object]]] = [
    ("loops_skip_exactly_their_finished_items", lambda f: change(loop(f, 1), value=[0, 1, 2])),
    ("loops_skip_exactly_their_finished_items", lambda f: change(loop(f, 1), value=[1])),
    ("loops_skip_exactly_their_finished_items", lambda f: change(loop(f, 2), value=[1])),
    ("loops_skip_exactly_their_finished_items", lambda f: change(loop(f, 2), items=[0, 1, 2])),
    ("jobs_are_found_by_their_id", lambda f: change(f.history.all(Lookup)[0], state="absent")),
    ("last_reports_are_kept", lambda f: change(f.history.all(Lookup)[0], reporter=None)),
    ("last_reports_are_kept", lambda f: change(f.history.all(Lookup)[0], reporter=run(f, 1, 1).serial)),
]


def loop(facts: Facts, number: int) -> Step:
    return facts.steps[run(facts, number, 1).serial][0]


@cache
def history_of_loops() -> History:
    history = simulate(LOOP_PLAN)
    assert check(history) == {}
    return history


@pytest.mark.parametrize(("name", "damage"), LOOP_BREAKS)
def test_a_resumed_loop_is_judged_by_its_items_and_reports(name: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_loops())
    damage(Facts(history))
    assert name in check(history)


def test_a_start_is_either_late_or_a_failure() -> None:
    for name, other in permutations((LATE_START, "ready_jobs_start_promptly")):
        history = deepcopy(real_history())
        BREAKS[name](Facts(history))
        assert other not in check(history)


def test_the_real_history_passes() -> None:
    assert check(real_history()) == check(real_history(of_program=True)) == check(retried_history()) == {}


@pytest.mark.parametrize(
    "name",
    sorted(
        {
            *BREAKS,
            *CHECKS.keys()
            - dict(FAILOVER_BREAKS + STOP_BREAKS + KILL_BREAKS + RERUN_BREAKS + KEY_BREAKS + LOOP_BREAKS),
        }
    ),
)
def test_a_check_fails_when_its_promise_is_broken(name: str) -> None:
    history = real_history(of_program="programs" in name or "undos" in name)
    history = history_of_lanes() if "lanes" in name or "released" in name else history
    history = deepcopy(retried_history() if name == "retries_continue_programs" else history)
    BREAKS[name](Facts(history))
    assert name in check(history)


@pytest.mark.parametrize(
    ("kind", "name", "broken"),
    [
        pytest.param("undo", "e", "undos_run_exactly_when_due", id="undone twice"),
        pytest.param("undo", "a", "undos_run_exactly_when_due", id="undone after an irreversible step"),
        pytest.param("step", "h", "undos_run_last_and_newest_first", id="step after an undo"),
        pytest.param("plain", "e", "cancelled_programs_start_no_new_work", id="plain call after the last step"),
    ],
)
def test_a_cancelled_program_may_make_no_other_call(kind: str, name: str, broken: str) -> None:
    history = deepcopy(real_history(of_program=True))
    facts = Facts(history)
    change(facts.steps[facts.runs[-1].serial][-1], end=facts.runs[-1].end, value=facts.runs[-2].serial)
    add_to_last_run(facts, kind, name)
    assert broken in check(history)


@pytest.mark.parametrize("is_late", [True, False])
def test_an_overdue_wait_may_not_ignore_a_late_signal(is_late: bool) -> None:
    history = deepcopy(real_history())
    facts = Facts(history)
    change(last_step(facts, "wait_for_signal"), value=None, start=19, end=19)
    signal = next(action for action in facts.actions if action.event.do == "jobs.signal")
    change(signal, start=18, end=18)
    change(signal.event, options={"late": True} if is_late else {})
    assert ("signals_are_received_once" in check(history)) == is_late


@pytest.mark.parametrize(("verdict", "is_lost"), [("SignalSent", True), ("Duplicate", True), ("unknown", False)])
def test_a_wait_may_time_out_only_if_no_signal_was_confirmed(verdict: str, is_lost: bool) -> None:
    history = deepcopy(real_history())
    facts = Facts(history)
    change(last_step(facts, "wait_for_signal"), value=None, start=9, end=9)
    change(next(action for action in facts.actions if action.event.do == "jobs.signal"), verdict=verdict)
    assert ("signals_are_received_once" in check(history)) == is_lost


@pytest.mark.parametrize(
    ("broken", "damage"),
    [
        ("retries_continue_programs", lambda f: change(f.runs[2], is_undoing=False)),
        ("undos_run_exactly_when_due", lambda f: f.history.records.remove(effect(f, "undo", "a"))),
        ("programs_have_the_same_effects_under_faults", lambda f: add_to_last_run(f, "step", "a")),
        ("only_failures_use_attempts", lambda f: change(f.runs[1], retries=1)),
        ("attempts_end_with_their_outcome", lambda f: change(f.runs[0], outcome="success")),
    ],
)
def test_a_retried_program_is_judged_throughout(broken: str, damage: Callable[[Facts], object]) -> None:
    history = deepcopy(retried_history())
    damage(Facts(history))
    assert broken in check(history)


ACTION_PLAN = Plan(
    seed=1,
    hooks=True,
    tasks={"a": {}},
    events=[
        Event(0.1, "kill"),
        Event(0.5, "schedule", [Call(1, "a")], options={"every": 2, "overlaps": False, "misfire": "all"}),
        Event(14, "enqueue", [Call(2, "a", work=3, cleanup=0.3, waits=True, reader="live")]),
        Event(14, "enqueue", [Call(3, "a", options={"delay": 9})]),
        Event(14.2, "jobs.cancel", job=2, remote=True),
        Event(14.3, "bulk.move", state="delayed", remote=True),
        Event(14.4, "bulk.remove", state="delayed", queue=OTHER, remote=True),
    ],
)


@cache
def history_of_actions() -> History:
    history = simulate(ACTION_PLAN)
    assert check(history) == {}
    return history


def stays(facts: Facts, number: int) -> list[Stay]:
    return next(job.stays for job in facts.jobs.values() if job.origin.call.number == number)


@pytest.mark.parametrize(
    ("name", "edit"),
    [
        ("attempts_end_with_their_outcome", lambda f: change(stays(f, 2)[-1], state="scheduled")),
        ("only_timeouts_and_requests_interrupt", lambda f: change(run(f, 2), interrupted_at=14.5)),
        ("operator_actions_take_effect", lambda f: change(f.actions[1], after=f.actions[1].before)),
        ("operator_actions_take_effect", lambda f: change(f.actions[1].event, state="dead")),
        ("accepted_jobs_end", lambda f: change(f.actions[2].event, state="dead")),
        ("schedules_fire_once_per_tick", lambda f: [change(stay, tick=None) for stay in stays(f, 1)]),
        ("waiters_get_an_answer", lambda f: change(wait(f, 2), answer="gone")),
        ("waiters_get_an_answer", lambda f: change(wait(f, 2), answer="failed")),
        ("totals_match_the_outcomes", lambda f: f.snapshots[-1].counts[MAIN].update(cancellations=0)),
        ("gaps_are_real", lambda f: read(f, "live").chunks.append(Seen("gap", None, 0, "0-0"))),
        ("totals_match_the_outcomes", lambda f: f.snapshots[-1].counts[MAIN].update(dead_lettered=2)),
        (
            "hooks_report_each_end",
            lambda f: [change(each, job_id="") for each in f.history.all(Hook) if each.start < 3],
        ),
        (
            "nothing_outlives_its_retention",
            lambda f: f.history.all(Leftovers)[0].keys.append("emq:{main}:gate:line:a:"),
        ),
    ],
)
def test_an_earlier_fault_or_a_remote_action_is_no_excuse(name: str, edit: Callable[[Facts], object]) -> None:
    history = deepcopy(history_of_actions())
    edit(Facts(history))
    assert name in check(history)


def test_a_cancelled_node_is_counted_once_and_is_no_failure() -> None:
    calls = [Call(1, "a", work=3, waits=True), Call(2, "a")]
    history = simulate(Plan(1, {"a": {}}, [Event(0.5, "chain", calls), Event(2, "jobs.cancel", job=1)]))
    assert check(history) == {}
    facts = Facts(history)
    facts.snapshots[-1].counts[MAIN]["cancellations"] += 1
    change(wait(facts, 1), value=run(facts, 1).job_id)
    assert set(check(history)) == {"totals_match_the_outcomes", "waiters_get_an_answer"}


def test_usage_has_failures_and_one_batch_but_no_waits() -> None:
    calls = [
        Call(1, "plain", work=1, outcomes=["retry"], options={"lane": "retried"}),
        Call(2, "plain", steps=["sleep"], options={"lane": "asleep"}),
        *(Call(3 + index, "batch", work=3, options={"lane": lane}) for index, lane in enumerate(["a", "a", "b"])),
        Call(6, "plain", work=12, options={"lane": "long"}),
    ]
    tasks: dict[str, Options] = {"plain": {}, "batch": {"max_size": 3, "max_wait": 0.2}}
    history = simulate(Plan(1, tasks, [Event(0.5, "enqueue", [call]) for call in calls], concurrency=20))
    assert check(history) == {}
    lanes = history.all(Usage)[0].lanes
    assert {lane: (round(time, 1), *counts) for (_, lane), (time, *counts) in lanes.items()} == {
        "retried": (2, 1, 1),
        "asleep": (0, 1, 0),
        "a": (2, 2, 0),
        "b": (1, 1, 0),
        "long": (12, 1, 0),
    }
    for wrong in ((6, 2, 0), (1, 2, 0), (2, 1, 0), (2, 2, 1)):
        lanes[MAIN, "a"] = wrong
        assert "usage_matches_the_runs" in check(history)


def test_the_marker_is_in_every_kind_of_data() -> None:
    commands = {exposure.command for exposure in real_history().all(Exposure)}
    assert commands >= {"enqueue", "complete_recorded", "retry", "save_step", "send_signal", "append_output"}


def test_the_checker_shares_no_code_with_the_product() -> None:
    here = Path(__file__).parent
    for path in find_files(here, "checks/*.py", "checker.py", "history.py", "plan.py"):
        imported = re.findall(r"^(?:from|import) (echomq|tests\.\w+\.\w+)", path.read_text(), re.MULTILINE)
        assert set(imported) <= {f"tests.simulator.{name}" for name in ("checks", "history", "plan")}, path


def test_the_checks_cite_exactly_the_limits_of_the_readme() -> None:
    page = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    stated = re.findall(
        r"^- \*\*([\w ]+)\.\*\*", page.partition("\n## Limits\n")[2].partition("\n## ")[0], re.MULTILINE
    )
    code = "".join(path.read_text() for path in Path(__file__).parent.glob("checks/*.py"))
    assert set(re.findall(r"(?<!`)Limit: ([\w ]+)\.", code)) == {name.lower() for name in stated}


def test_readme_names_every_check() -> None:
    page = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    tables = [rest.partition("\n\n")[0] for rest in page.split("| Promise | Check |")[1:]]
    rows = [row for table in tables for row in table.splitlines()[2:]]
    named = {name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[2])}
    assert named == set(CHECKS)
