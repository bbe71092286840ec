"""Pausing one gate, and the probe that follows. The cases that need more time to pass use `echomq.testing` instead."""

from collections.abc import Callable

import pytest

from echomq.protocol import Stale
from echomq.protocol.ack.calls import bury, complete, delay, release, retry
from echomq.protocol.ack.records import Delayed
from echomq.protocol.call import Call
from echomq.protocol.clock.calls import rewind_times
from echomq.protocol.gates.calls import (
    advance_gates,
    block_and_pause,
    count_blocked,
    get_blocker,
    get_gate_pauses,
    pause_gate,
    resume_gate,
)
from echomq.protocol.gates.records import EndedAttempt, LimiterPause, LimiterRule, Refused
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, promote_now, remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gpause
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from tests.contract.gates.test_gates import GATE, IN_ORDER, Consumer
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED
from tests.support.state import HOUR

THREE = LimiterRule(3)


class Pauser(Consumer):
    """A worker whose jobs can pause their key."""

    def pause(self, job_id: JobId, hours: int = 1, *, alone_ms: int | None = None) -> object:
        call = block_and_pause(self.keys, job_id, self.tokens[job_id], duration_ms=hours * HOUR, alone_ms=alone_ms)
        verdict = self.run(call)
        self.advance(job_id)
        return verdict

    def resume(self) -> list[JobId]:
        assert self.run(resume_gate(self.keys, self.gate))
        return self.start()

    def succeed(self, job_id: JobId) -> list[JobId]:
        self.run(complete(self.keys, job_id, self.tokens[job_id]))
        return self.report(job_id, self.tokens[job_id])

    def report(self, job_id: JobId, token: Token) -> list[JobId]:
        self.run(advance_gates(self.keys, [(self.gate, EndedAttempt(job_id, passed=token))]))
        return self.start()

    def current_pause(self) -> LimiterPause | None:
        return next((each.pause for each in self.run(get_gate_pauses(self.keys, limiter=self.gate)).limiters), None)


def paused_by_first_job(case: Case, rule: LimiterRule = THREE) -> Pauser:
    """J1 has paused the gate, and waits there with J2 to J4."""
    worker = Pauser(case, rule)
    worker.enqueue(J1)
    worker.start()
    assert worker.pause(J1) == Delayed(J1)
    worker.enqueue(J2, J3, J4)
    assert worker.start() == []
    return worker


@pytest.mark.parametrize("rule", [THREE, LimiterRule(rate=RateLimit(100, HOUR, 100))], ids=["concurrency", "rate"])
def test_one_job_tries_after_each_pause_and_the_others_follow_its_success(case: Case, rule: LimiterRule) -> None:
    worker = paused_by_first_job(case, rule)
    blocker = worker.run(get_blocker(case.keys, J2))
    assert blocker is not None
    assert blocker.pause is not None
    assert (blocker.pause.paused_by, worker.sweep()) == (J1, 0)
    case.body.advance(2)
    assert (worker.sweep(), worker.start()) == (1, [J1])
    worker.pause(J1)
    assert worker.start() == []
    assert worker.resume() == [J1]
    blocker = worker.run(get_blocker(case.keys, J2))
    assert blocker is not None
    assert (blocker.pause, blocker.probe) == (None, J1)
    assert worker.succeed(J1) == [J2, J3, J4]
    assert not [key for key in case.body.dump() if b":gate_pause" in key]


@pytest.mark.parametrize(
    ("end", "follower"),
    [
        (release, J1),
        (lambda *job: retry(*job, delay_ms=HOUR, max_attempts=9, error="e"), J2),
        (lambda *job: delay(*job, delay_ms=HOUR), J2),
        (lambda *job: bury(*job, error="e"), J2),
        (lambda *job: bury(*job, error="cancelled", cancelled=True), J2),
    ],
    ids=["release", "retry", "snooze", "dead", "cancelled"],
)
def test_probe_that_does_not_succeed_is_followed_by_one_job(
    case: Case, end: Callable[[QueueKeys, JobId, Token], Call[object]], follower: JobId
) -> None:
    worker = paused_by_first_job(case)
    worker.resume()
    worker.run(end(case.keys, J1, worker.tokens[J1]))
    worker.start()
    worker.advance(J1)
    worker.start()
    assert [job_id for job_id in (J1, J2, J3, J4) if worker.state(job_id) is StoredState.ACTIVE] == [follower]


def test_probe_that_lost_its_lease_neither_pauses_nor_opens_the_gate(case: Case) -> None:
    worker = paused_by_first_job(case)
    worker.resume()
    lost = worker.tokens[J1]
    case.body.advance(2)
    worker.run(reap(case.keys, max_attempts=9))
    assert worker.pause(J1) == Stale(J1)
    assert (worker.current_pause(), len(worker.start())) == (None, 1)
    assert worker.report(J1, lost) == []


def test_jobs_that_ran_before_the_pause_can_only_extend_it(case: Case) -> None:
    worker = Pauser(case, LimiterRule(4))
    worker.enqueue(J1, J2, J3, J4, J5)
    worker.start()
    for job_id, hours in (J1, 2), (J2, 3), (J3, 1):
        worker.pause(job_id, hours)
    pause = worker.current_pause()
    assert pause is not None
    assert pause.paused_by == J2
    assert worker.resume() == [J1]  # J4 still runs, but is not the probe.
    assert worker.succeed(J4) == []


def test_probe_does_not_end_a_pause_that_began_while_it_ran(case: Case) -> None:
    worker = paused_by_first_job(case)
    worker.resume()
    worker.run(pause_gate(case.keys, GATE, duration_ms=None))
    assert (worker.succeed(J1), worker.current_pause()) == ([], LimiterPause(None))


@pytest.mark.parametrize("is_over", [False, True])
def test_reservations_from_before_the_pause_do_not_pass_it(case: Case, *, is_over: bool) -> None:
    worker = paused_by_first_job(case)
    worker.resume()
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    passed = EndedAttempt(J1, passed=worker.tokens[J1])
    assert worker.run(advance_gates(case.keys, [(GATE, passed)])).released == 3
    worker.run(pause_gate(case.keys, GATE, duration_ms=HOUR))
    assert (worker.resume() if is_over else worker.start()) == ([J2] if is_over else [])


def test_burst_after_a_pause_without_jobs_starts_with_one_job(case: Case) -> None:
    worker = Pauser(case, THREE)
    worker.run(pause_gate(case.keys, GATE, duration_ms=HOUR))
    case.body.advance(2)
    worker.sweep()
    worker.enqueue(J1, J2, J3)
    assert (worker.start(), worker.succeed(J1)) == ([J1], [J2, J3])


def test_ended_pause_is_deleted_a_day_after_its_last_job(case: Case) -> None:
    worker = paused_by_first_job(case)
    case.body.advance(30)
    worker.sweep()
    assert worker.start() == [J1]
    worker.run(bury(case.keys, J1, worker.tokens[J1], error="e"))
    for job_id in (J2, J3, J4):
        worker.run(remove(case.keys, job_id))
    worker.sweep()
    case.body.advance(25)
    worker.sweep()
    assert not [key for key in case.body.dump() if b":gate_pause" in key]


def test_job_without_pauses_left_only_pauses_as_the_probe_and_lets_another_job_try(case: Case) -> None:
    worker = paused_by_first_job(case)
    worker.resume()
    worker.pause(J1, alone_ms=HOUR)
    assert (worker.state(J1), worker.start(), worker.resume()) == (StoredState.SCHEDULED, [], [J2])
    assert worker.succeed(J2) == [J3, J4]
    worker.pause(J3, alone_ms=HOUR)
    assert (worker.state(J3), worker.current_pause()) == (StoredState.SCHEDULED, None)


def test_first_job_of_an_ordered_gate_keeps_its_place_without_pauses_left(case: Case) -> None:
    worker = paused_by_first_job(case, IN_ORDER)
    worker.resume()
    worker.pause(J1, alone_ms=9 * HOUR)
    assert (worker.resume(), worker.succeed(J1)) == ([J1], [J2])


def test_job_does_not_shorten_the_pause_of_an_operator(case: Case) -> None:
    worker = Pauser(case, THREE)
    worker.enqueue(J1)
    worker.start()
    worker.run(pause_gate(case.keys, GATE, duration_ms=None))
    worker.pause(J1)
    case.body.advance(48)
    assert (worker.sweep(), worker.current_pause()) == (0, LimiterPause(None))
    worker.run(promote_now(case.keys, J1))
    worker.claim()
    assert worker.ask(J1) == Refused(GATE)


def test_jobs_of_an_endless_pause_start_within_a_day_once_nothing_reads_the_pause(case: Case) -> None:
    worker = paused_by_first_job(case)
    worker.run(pause_gate(case.keys, GATE, duration_ms=None))
    worker.sweep()
    case.body.delete([case.keys.gate_pauses])  # As after a rollback to a release without pauses.
    case.body.advance(25)
    assert (worker.sweep(), worker.start()) == (3, [J1, J2, J3])


def test_clock_that_goes_back_does_not_lengthen_a_pause(case: Case) -> None:
    worker = paused_by_first_job(case)
    case.body.advance(-24)
    worker.run(rewind_times(case.keys))
    assert worker.sweep() == 0
    case.body.advance(2)
    assert worker.sweep() == 1


def test_job_in_a_paused_lane_does_not_hold_up_the_probe(case: Case) -> None:
    worker = Pauser(case, THREE)
    worker.run(pause_gate(case.keys, GATE, duration_ms=None))
    worker.enqueue(J1, lane=RED)
    worker.start()
    worker.enqueue(J2, J3, lane=BLUE)
    worker.start()
    worker.run(gpause(case.keys, RED))
    assert worker.resume() == [J2]


def test_wait_of_a_lane_includes_the_pause(case: Case) -> None:
    worker = paused_by_first_job(case)
    worker.enqueue(J5, lane=RED)
    worker.start()
    assert worker.run(count_blocked(case.keys, RED)).wait_ms == 1  # In test hours.
    worker.run(pause_gate(case.keys, GATE, duration_ms=None))
    assert case.body.reply(count_blocked(case.keys, RED)) == [1, J5.encode(), b"", 0]


def test_cancelled_job_pauses_the_gate_but_does_not_wait_there(case: Case) -> None:
    worker = Pauser(case, THREE)
    worker.enqueue(J1)
    worker.start()
    worker.run(cancel(case.keys, J1))
    worker.pause(J1)
    assert worker.current_pause() is not None
    assert worker.state(J1) is not StoredState.BLOCKED


@pytest.mark.parametrize("paused", ["ship:aa", "ship:bb", "ship:aa+bb"])
def test_gate_with_two_names_is_paused_under_either(case: Case, paused: str) -> None:
    worker = Pauser(case, THREE)
    worker.gate = "ship:aa+bb"
    worker.run(pause_gate(case.keys, paused, duration_ms=None))
    worker.enqueue(J1, J2)
    assert (worker.start(), worker.current_pause(), worker.resume()) == ([], LimiterPause(None), [J1])


def test_paused_gates_are_listed_in_pages_by_their_end(case: Case) -> None:
    worker = paused_by_first_job(case)
    for name, duration_ms in ("ship:b", None), ("ship:a", None), ("ship:c", 2 * HOUR), ("ship:over", HOUR):
        worker.run(pause_gate(case.keys, name, duration_ms=duration_ms))
    assert [worker.run(resume_gate(case.keys, "ship:over")) for _ in range(2)] == [True, False]
    pages = [worker.run(get_gate_pauses(case.keys, limit=1))]
    while pages[-1].after:
        pages.append(worker.run(get_gate_pauses(case.keys, limit=1, after=pages[-1].after)))
    assert [(page.total, each.limiter, each.waiting, each.sample) for page in pages for each in page.limiters] == [
        (4, GATE, 4, J1),
        *((4, name, 0, None) for name in ("ship:c", "ship:a", "ship:b")),
    ]
