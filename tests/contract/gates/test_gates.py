"""Admitting, blocking and unblocking jobs. The cases that need time to pass use `echomq.testing` instead."""

from collections.abc import Callable
from typing import Literal

import pytest

from echomq.errors import ServerError
from echomq.protocol import Claimed, Duplicate, NewJob, Stale, Taken, UniqueKey, UniqueRule
from echomq.protocol.ack.calls import bury, complete, release, retry
from echomq.protocol.ack.records import Delayed
from echomq.protocol.call import Call
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue_job, enqueue_unique
from echomq.protocol.gates.calls import admit, admit_many, advance_gates, block, get_blocker, set_task_rule, sweep_gates
from echomq.protocol.gates.records import Admitted, Blocker, EndedAttempt, LimiterMode, LimiterRule, Quota, Refused
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import cancel, promote_now, remove, reprocess, reschedule
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gpause
from echomq.protocol.limits.calls import set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import promote, reap, repair
from echomq.protocol.queries.calls import get_job, get_state, overview
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.queues.calls import obliterate, pause
from echomq.protocol.records import Token
from echomq.protocol.states import StoredState
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED
from tests.support.state import HOUR, Entry

GATE = "ship:key"
NEW_GATE = "ship:new"
IN_ORDER = LimiterRule(1, mode=LimiterMode.BLOCK)


class Consumer:
    """Does what a worker does for the jobs of one key."""

    def __init__(self, case: Case, rule: LimiterRule | None) -> None:
        case.given(case.seed())
        self.keys, self.run, self.rule = case.keys, case.body.run, rule
        self.tokens: dict[JobId, Token] = {}
        self.task: str | None = None
        self.gate = GATE
        self.costs: dict[JobId, int] = {}

    def enqueue(self, *ids: JobId, lane: str | None = None) -> None:
        is_ordered = self.rule is not None and self.rule.mode is not LimiterMode.ANY
        for job_id in ids:
            self.run(enqueue_job(self.keys, NewJob(job_id, b"p", lane=lane, limiter=self.gate, is_ordered=is_ordered)))

    def claim(self) -> tuple[Claimed, ...]:
        taken = self.run(take(self.keys, lease_ms=HOUR, size=10))
        assert isinstance(taken, Taken)
        self.task = "ship" if "ship" in taken.ruled_tasks else None
        self.tokens |= {job.job_id: job.token for job in taken.jobs}
        return taken.jobs

    def request(self, job_id: JobId) -> Call[Admitted | Refused | Stale]:
        declared = None if self.rule is None else (self.gate, self.rule)
        cost = self.costs.get(job_id, 0)
        return admit(self.keys, job_id, self.tokens[job_id], declared=declared, task=self.task, cost=cost)

    def ask(self, job_id: JobId) -> Admitted | Refused | Stale:
        return self.run(self.request(job_id))

    def start(self) -> list[JobId]:
        """Claim jobs until none is ready, and return those that were admitted."""
        started = []
        while jobs := self.claim():
            for job in jobs:
                if isinstance(verdict := self.ask(job.job_id), Refused):
                    assert self.run(block(self.keys, job.job_id, job.token, verdict.limiter)) == Delayed(job.job_id)
                else:
                    started.append(job.job_id)
            self.advance()
        return started

    def advance(self, ended: JobId | None = None) -> int:
        attempt = EndedAttempt(ended) if ended else None
        verdict = self.run(advance_gates(self.keys, [(self.gate, attempt), ("ship", attempt)]))
        return verdict.released + (self.advance() if verdict.more else 0)

    def sweep(self) -> int:
        return self.run(sweep_gates(self.keys, {"ship": self.rule} if self.rule else {})).released

    def finish(self, job_id: JobId) -> list[JobId]:
        self.run(complete(self.keys, job_id, self.tokens[job_id]))
        self.advance(job_id)
        return self.start()

    def state(self, job_id: JobId) -> StoredState:
        return self.run(get_state(self.keys, job_id))


def test_jobs_beyond_the_limit_are_blocked_and_run_by_age(case: Case) -> None:
    worker = Consumer(case, LimiterRule(2))
    worker.enqueue(J1, J2, J3, J4)
    assert worker.start() == [J1, J2]
    counts = worker.run(overview(case.keys))
    assert (worker.state(J3), counts.blocked, counts.scheduled) == (StoredState.BLOCKED, 2, 0)
    assert worker.run(get_blocker(case.keys, J4)) == Blocker(GATE, concurrency=2)
    assert [worker.finish(job_id) for job_id in (J2, J1, J3, J4)] == [[J3], [J4], [], []]
    assert [key for key in case.body.dump() if b":gate" in key] == [case.keys.gate_rules]


@pytest.mark.parametrize(
    "rule", [LimiterRule(2), LimiterRule(rate=RateLimit(1, HOUR, 2)), LimiterRule(quotas=(Quota(2, HOUR),))], ids=str
)
def test_jobs_that_ask_together_see_what_the_earlier_ones_took(case: Case, rule: LimiterRule) -> None:
    worker = Consumer(case, rule)
    worker.enqueue(J1, J2, J3, J4, J5)
    worker.claim()
    worker.run(release(case.keys, J2, worker.tokens[J2]))
    requests = [worker.request(job_id) for job_id in (J1, J2, J3, J4)]
    worker.gate = NEW_GATE
    admitted = Admitted(needs_advance=False)
    verdicts = worker.run(admit_many(case.keys, [*requests, worker.request(J5)]))
    assert verdicts == [admitted, Stale(J2), admitted, Refused(GATE), admitted]


@pytest.mark.parametrize("corrupt", ["row", "holders"])
def test_jobs_that_ask_together_are_answered_up_to_a_corrupt_key(case: Case, corrupt: str) -> None:
    worker, requests = Consumer(case, LimiterRule(5)), []
    for job_id, worker.gate in (J1, GATE), (J2, NEW_GATE), (J3, GATE):
        worker.enqueue(job_id)
        worker.claim()
        requests.append(worker.request(job_id))
    case.body.load(
        {case.keys.job(J2) if corrupt == "row" else case.keys.gate("holders", NEW_GATE): Entry("string", b"x")}
    )
    assert worker.run(admit_many(case.keys, requests)) == [Admitted(needs_advance=False)]
    together = case.body.dump()
    assert list(together[case.keys.gate("holders", GATE)].value) == [J1.encode()]
    with pytest.raises(ServerError):
        worker.run(admit_many(case.keys, requests[1:]))
    assert case.body.dump() == together


@pytest.mark.parametrize("lane", [None, RED])
@pytest.mark.parametrize("rule", [LimiterRule(1), IN_ORDER], ids=str)
def test_jobs_behind_a_blocked_one_are_blocked_without_a_claim(case: Case, rule: LimiterRule, lane: str | None) -> None:
    worker = Consumer(case, rule)
    worker.enqueue(J1, J2, lane=lane)
    worker.claim()
    for job_id, worker.gate in (J3, GATE), (J4, NEW_GATE), (J5, GATE):
        worker.enqueue(job_id, lane=lane)
    assert [worker.ask(J1), worker.ask(J2)] == [Admitted(needs_advance=False), Refused(GATE)]
    worker.run(block(case.keys, J2, worker.tokens[J2], GATE))
    assert [job.job_id for job in worker.claim()] == [J4]
    assert [worker.finish(job_id) for job_id in (J1, J2, J3)] == [[J2], [J3], [J5]]
    assert [worker.tokens[job_id] for job_id in (J2, J3, J5)] == [2, 1, 1]


def test_repeated_calls_free_a_slot_once(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2, J3)
    worker.start()
    assert (worker.advance(J1), worker.ask(J1)) == (0, Admitted(needs_advance=False))
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    assert [worker.advance(J1), worker.advance(J1), worker.sweep()] == [1, 0, 0]
    assert worker.start() == [J2]


def test_expired_lease_frees_the_slot_and_fences_its_worker(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2)
    worker.start()
    case.body.advance(2)
    assert worker.advance() == 0  # The job may be running until it is reaped.
    worker.run(reap(case.keys, max_attempts=1))
    assert worker.ask(J1) == Stale(J1)
    assert (worker.advance(), worker.start()) == (1, [J2])


def test_released_job_rejoins_by_age(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2, J3)
    worker.start()
    worker.run(release(case.keys, J1, worker.tokens[J1]))
    assert worker.start() == [J1]


def test_newcomer_does_not_take_the_slot_of_an_unblocked_job(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    worker.advance(J1)
    worker.enqueue(J3)
    worker.claim()
    assert (worker.ask(J3), worker.ask(J2)) == (Refused(GATE), Admitted(needs_advance=False))


def test_unblocked_job_that_is_claimed_late_takes_a_free_slot(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2, J3, J4)
    worker.start()
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    worker.advance(J1)
    assert worker.advance(J2) == 1  # Its reservation has ended, so J3 gets one.
    assert [worker.start(), worker.finish(J2), worker.finish(J3)] == [[J2], [J3], [J4]]


def test_job_in_a_paused_lane_does_not_hold_up_other_lanes(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1)
    worker.start()
    worker.enqueue(J2, lane=RED)
    worker.enqueue(J3, lane=BLUE)
    worker.start()
    worker.run(gpause(case.keys, RED))
    assert worker.finish(J1) == [J3]


def test_ordered_jobs_run_in_the_order_of_arrival_whichever_asks_first(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J3, J1, J2)
    assert worker.start() == [J3]
    assert [worker.finish(J3), worker.finish(J1)] == [[J1], [J2]]


def test_retry_keeps_its_place_in_the_order(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(retry(case.keys, J1, worker.tokens[J1], delay_ms=HOUR, max_attempts=5, error="e"))
    assert (worker.advance(J1), worker.run(get_blocker(case.keys, J2))) == (0, Blocker(GATE, head=J1))
    for job_id in (J2, J1):  # An operator runs both now.
        worker.run(promote_now(case.keys, job_id))
    assert [worker.start(), worker.finish(J1)] == [[J1], [J2]]


@pytest.mark.parametrize(("unblock", "expected"), [(reprocess, J1), (remove, J2)])
def test_dead_job_blocks_its_successors_until_it_is_retried_or_removed(
    case: Case, unblock: Callable[[QueueKeys, JobId], Call[object]], expected: JobId
) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(bury(case.keys, J1, worker.tokens[J1], error="e"))
    assert (worker.advance(J1), worker.run(get_blocker(case.keys, J2))) == (0, Blocker(GATE, None, None, J1, True))
    worker.run(unblock(case.keys, J1))
    worker.sweep()
    assert worker.start() == [expected]


def test_dead_job_can_be_skipped(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1, mode=LimiterMode.SKIP))
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(bury(case.keys, J1, worker.tokens[J1], error="e"))
    assert (worker.advance(J1), worker.start()) == (1, [J2])


def test_jobs_that_were_blocked_before_a_gate_became_ordered_go_first(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2, J3)
    worker.start()
    worker.rule = IN_ORDER
    worker.enqueue(J4)
    worker.start()
    assert [worker.finish(job_id) for job_id in (J1, J2, J3)] == [[J2], [J3], [J4]]


def test_jobs_that_were_pending_before_a_gate_became_ordered_go_first(case: Case) -> None:
    worker = Consumer(case, None)
    worker.enqueue(J1, J2)
    worker.rule = IN_ORDER
    worker.enqueue(J3, J5)
    worker.run(enqueue_job(case.keys, NewJob(J4, b"p")))  # A producer of the old release.
    assert worker.start() == [J1]
    assert [worker.finish(job_id) for job_id in (J1, J2, J3, J4)] == [[J2], [J3], [J4], [J5]]


def test_newcomer_does_not_overtake_jobs_that_were_blocked_by_a_former_rule(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2, J3)
    worker.start()
    worker.rule = IN_ORDER
    for running, newcomer, expected in ((J1, J4, J2), (J2, J5, J3)):
        worker.run(complete(case.keys, running, worker.tokens[running]))
        worker.enqueue(newcomer)
        assert worker.start() == [expected]


def test_older_job_does_not_run_between_the_attempts_of_one_that_has_started(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J2, J3)
    worker.start()
    worker.run(retry(case.keys, J2, worker.tokens[J2], delay_ms=HOUR, max_attempts=5, error="e"))
    worker.run(enqueue_job(case.keys, NewJob(J1, b"p")))
    assert worker.start() == []
    worker.run(promote_now(case.keys, J2))
    assert [worker.start(), worker.finish(J2), worker.finish(J1)] == [[J2], [J1], [J3]]


def test_releases_with_different_keys_do_not_block_each_other(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1)
    worker.gate = NEW_GATE
    worker.enqueue(J2)
    worker.claim()
    assert worker.ask(J1) == Refused(NEW_GATE)
    worker.run(block(case.keys, J1, worker.tokens[J1], NEW_GATE))
    worker.gate = GATE
    assert worker.ask(J2) == Admitted(needs_advance=False, joined_late=True)
    worker.gate = NEW_GATE
    assert worker.start() == [J1]


@pytest.mark.parametrize("rule", [LimiterRule(1), IN_ORDER])
def test_blocked_jobs_follow_a_changed_key_without_a_sweep(case: Case, rule: LimiterRule) -> None:
    worker = Consumer(case, rule)
    worker.enqueue(J1, J2, J3, J4)
    worker.start()
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    worker.advance(J1)
    worker.gate = NEW_GATE
    assert [worker.start(), worker.finish(J2), worker.finish(J3), worker.finish(J4)] == [[J2], [J3], [J4], []]
    assert [key for key in case.body.dump() if b":gate" in key] == [case.keys.gate_rules]


def test_pause_reaches_the_next_claim_and_resume_frees_all_jobs(case: Case) -> None:
    worker = Consumer(case, None)
    worker.enqueue(J1, J2)
    assert worker.run(set_task_rule(case.keys, "ship", paused=True))
    assert (worker.start(), worker.state(J1)) == ([], StoredState.BLOCKED)
    worker.run(set_task_rule(case.keys, "ship", paused=False))
    assert (worker.sweep(), worker.start(), worker.task) == (2, [J1, J2], None)
    assert [key for key in case.body.dump() if b":gate" in key or key == case.keys.lua_only] == []


def test_job_keeps_its_key_while_it_waits_for_an_operators_limit(case: Case) -> None:
    worker = Consumer(case, LimiterRule(2))
    worker.run(set_task_rule(case.keys, "ship", concurrency=1))
    worker.enqueue(J1, J2, J3)
    assert worker.start() == [J1]
    assert [worker.run(get_blocker(case.keys, job_id)) for job_id in (J2, J3)] == [Blocker("ship", 1), Blocker(GATE, 2)]
    assert [worker.finish(J1), worker.finish(J2)] == [[J2], [J3]]


def test_blocked_job_returns_the_permit_of_the_queues_rate_limit(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.run(set_limits(case.keys, rate=RateLimit(1, HOUR, 2)))
    worker.enqueue(J1, J2, J3, J4)
    worker.start()
    assert worker.state(J4) is StoredState.BLOCKED


def test_job_that_is_cancelled_after_its_refusal_is_not_blocked(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2)
    worker.claim()
    assert [worker.ask(J1), worker.ask(J2)][1] == Refused(GATE)
    worker.run(cancel(case.keys, J2))
    worker.run(block(case.keys, J2, worker.tokens[J2], GATE))
    assert worker.state(J2) is StoredState.SCHEDULED


@pytest.mark.parametrize("was_refused", [False, True])
def test_job_that_is_cancelled_before_it_starts_gives_up_its_place(case: Case, was_refused: bool) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1)
    worker.start()
    worker.enqueue(J2, J3)
    worker.claim()
    worker.run(block(case.keys, J3, worker.tokens[J3], GATE))
    if was_refused:
        assert worker.ask(J2) == Refused(GATE)
    worker.run(cancel(case.keys, J2))
    if was_refused:
        worker.run(block(case.keys, J2, worker.tokens[J2], GATE))
        worker.run(promote_now(case.keys, J2))
        worker.claim()
    worker.run(bury(case.keys, J2, worker.tokens[J2], error="cancelled"))
    assert worker.finish(J1) == [J3]


def test_job_that_is_cancelled_while_it_runs_keeps_its_place(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(cancel(case.keys, J1))
    assert worker.sweep() == 0
    worker.run(bury(case.keys, J1, worker.tokens[J1], error="cancelled"))
    assert worker.advance(J1) == 0


def test_repair_cancel_and_obliterate_see_blocked_jobs(case: Case) -> None:
    worker = Consumer(case, IN_ORDER)
    worker.enqueue(J1, J2, J3, J4)
    worker.start()
    assert worker.run(repair(case.keys)).job_ids == ()
    worker.run(cancel(case.keys, J2))
    assert worker.finish(J1) == [J3]
    worker.run(release(case.keys, J3, worker.tokens[J3]))
    worker.run(pause(case.keys))
    worker.run(obliterate(case.keys, force=True))
    case.assert_state({})


def test_corrupt_gate_fails_the_call_before_an_earlier_gate_advances(case: Case) -> None:
    worker = Consumer(case, LimiterRule(1))
    worker.enqueue(J1, J2)
    worker.start()
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    case.body.load(case.seed().fields(case.keys.gate("line", "other:key"), x=b"1").state())
    case.assert_wrong_type(advance_gates(case.keys, [(GATE, None), ("other:key", None)]), match="gate:line:other:key")


@pytest.mark.parametrize("rule", UniqueRule)
def test_duplicate_leaves_a_job_blocked_and_raises_its_priority_at_the_gate(case: Case, rule: UniqueRule) -> None:
    consumer, key = Consumer(case, LimiterRule(1)), UniqueKey("k", rule)
    consumer.enqueue(J1, J2)
    consumer.run(enqueue_unique(case.keys, J3, b"old", key))
    assert consumer.start() == [J1]
    assert consumer.run(enqueue_unique(case.keys, J4, b"new", key, delay_ms=HOUR, priority=1)) == Duplicate(J3)
    row = consumer.run(get_job(case.keys, J3))
    assert isinstance(row, StoredJob)
    assert (row.state, row.payload) == (StoredState.BLOCKED, b"new" if rule is UniqueRule.DEBOUNCE else b"old")
    assert consumer.run(overview(case.keys)).blocked == 2
    assert consumer.finish(J1) == [J3]


def test_rescheduled_job_gives_up_the_start_that_was_reserved_for_it(case: Case) -> None:
    consumer = Consumer(case, LimiterRule(rate=RateLimit(1, HOUR, 1)))
    consumer.enqueue(J1, J2, J3)
    assert consumer.start() == [J1]
    assert [consumer.state(job) for job in (J2, J3)] == [StoredState.SCHEDULED, StoredState.BLOCKED]
    consumer.run(reschedule(case.keys, J2, delay_ms=9 * HOUR))
    consumer.sweep()
    assert consumer.state(J3) is StoredState.SCHEDULED


@pytest.mark.parametrize("new", [RateLimit(1, HOUR, 1), RateLimit(3, 2 * HOUR, 9)], ids=["lower", "higher"])
def test_releases_with_different_rates_share_their_permits(case: Case, new: RateLimit) -> None:
    old, ids = RateLimit(1, HOUR, 2), (J1, J2, J3, J4)
    consumer = Consumer(case, None)
    consumer.enqueue(*ids)
    consumer.claim()
    verdicts = []
    for job_id, rate in zip(ids, (old, new, old, new), strict=True):
        consumer.rule = LimiterRule(rate=rate)
        verdicts.append(type(consumer.ask(job_id)))
    assert verdicts == [Admitted, Admitted, Refused, Refused]


@pytest.mark.parametrize("is_blocked", [True, False])
def test_empty_bucket_fills_at_a_raised_rate(case: Case, *, is_blocked: bool) -> None:
    consumer = Consumer(case, LimiterRule(rate=RateLimit(1, 24 * HOUR, 1)))
    consumer.enqueue(J1, *[J2] if is_blocked else [])
    assert consumer.start() == [J1]
    consumer.rule = LimiterRule(rate=RateLimit(2, HOUR, 1))
    consumer.sweep()
    consumer.enqueue(J2)
    assert consumer.start() == []
    case.body.advance(1)
    consumer.run(promote(case.keys))
    assert consumer.start() == [J2]


@pytest.mark.parametrize("is_unblocked", [True, False])
def test_newcomer_waits_its_turn_while_a_gate_moves_to_its_other_name(case: Case, *, is_unblocked: bool) -> None:
    old, new, pair = "ship:aa", "ship:bb", "ship:bb+aa"
    worker = Consumer(case, LimiterRule(1))
    worker.gate = old
    worker.enqueue(J1, J2, J3)
    worker.claim()
    assert [type(worker.ask(job_id)) for job_id in (J1, J2)] == [Admitted, Refused]
    worker.finish(J1)
    worker.run(block(case.keys, J2, worker.tokens[J2], old))
    if is_unblocked:
        assert worker.advance() == 1
    worker.gate = pair
    assert worker.ask(J3) == Refused(old)
    worker.run(advance_gates(case.keys, [(old, None)]))
    assert worker.start() == [J2]
    assert worker.ask(J3) == Refused(new)


QUOTAS = LimiterRule(quotas=(Quota(3, 24 * HOUR), Quota(10, 5 * HOUR, is_cost=True)))


def test_refused_job_is_charged_to_no_quota(case: Case) -> None:
    worker = Consumer(case, QUOTAS)
    worker.costs = {J1: 6, J2: 6, J3: 2, J4: 2}
    worker.enqueue(J1, J2, J3, J4, J5)
    assert [job.job_id for job in worker.claim() if isinstance(worker.ask(job.job_id), Admitted)] == [J1, J3, J4]


@pytest.mark.parametrize("stored", [b"", b"j0 1:1;c18000000 x:9;"])
def test_unreadable_quota_is_replaced(case: Case, stored: bytes) -> None:
    worker, key = Consumer(case, QUOTAS), case.keys.gate("quota", GATE)
    case.given(case.seed().string(key, stored))
    worker.enqueue(J1, J2, J3, J4)
    assert worker.start() == [J1, J2, J3]


@pytest.mark.parametrize("part", ["quota", "bucket"])
def test_gate_is_closed_for_one_period_after_the_clock_has_gone_back(
    case: Case, part: Literal["quota", "bucket"]
) -> None:
    worker = Consumer(case, LimiterRule(rate=RateLimit(1, 2 * HOUR), quotas=(Quota(1, 2 * HOUR),)))
    stored = b"j7200000 %d:1;" % case.body.at_ms(1000) if part == "quota" else b"1 7200000 1 0 1000"  # Seeded in hours.
    case.given(case.seed().string(case.keys.gate(part, GATE), stored))
    worker.enqueue(J1)
    assert worker.start() == []
    state = case.body.dump()
    assert state[case.keys.gate(part, GATE)].value != stored
    blocker = worker.run(get_blocker(case.keys, J1))
    assert blocker is not None
    assert 0 < (blocker.fits_at_ms or blocker.opens_at_ms or 0) < case.body.at_ms(3)


def test_pace_starts_again_after_the_clock_has_gone_back(case: Case) -> None:
    worker = Consumer(case, LimiterRule(quotas=(Quota(10, 4 * HOUR),)))
    case.given(case.seed().string(case.keys.gate("quota", GATE), b"j14400000 %d:9;" % case.body.at_ms(1000)))
    worker.enqueue(J1, lane=RED)
    assert worker.start() == []
    blocker = worker.run(get_blocker(case.keys, J1))
    assert blocker is not None
    assert case.body.at_ms(1) < (blocker.fits_at_ms or 0) < case.body.at_ms(3) < (blocker.paced_until_ms or 0)


def block_two_lanes(case: Case, rule: LimiterRule) -> Consumer:
    """Start J1, and block J2 to J4 in one lane and then J5 in another."""
    worker = Consumer(case, rule)
    for job_id in (J1, J2, J3, J4, J5):
        worker.enqueue(job_id, lane=BLUE if job_id == J5 else RED)
        worker.start()
    return worker


def finish_all(worker: Consumer) -> list[JobId]:
    order = [J1]
    while started := worker.finish(order[-1]):
        order += started
    return order


@pytest.mark.parametrize("before", [LimiterRule(1), IN_ORDER], ids=["was-unordered", "was-ordered"])
@pytest.mark.parametrize("after", [LimiterRule(1), IN_ORDER], ids=["unordered", "ordered"])
def test_lanes_take_turns_unless_the_gate_is_ordered(case: Case, before: LimiterRule, after: LimiterRule) -> None:
    worker = block_two_lanes(case, before)
    worker.rule = after
    worker.sweep()
    order = finish_all(worker)
    assert (order.index(J5) == 4) == (after is IN_ORDER)
    assert [job_id for job_id in order if job_id != J5] == [J1, J2, J3, J4]
    assert [key for key in case.body.dump() if b":gate" in key] == [case.keys.gate_rules]


@pytest.mark.parametrize(
    ("rule", "lane", "reports", "is_blue_next"),
    [
        pytest.param(LimiterRule(1), RED, [3000], True, id="long-job"),
        pytest.param(LimiterRule(1), BLUE, [0, 0], True, id="refund-below-the-clock"),
        pytest.param(LimiterRule(1), RED, [*[0] * 9, 3500], True, id="refunds-are-bounded"),
        pytest.param(LimiterRule(1), BLUE, [None, None], False, id="not-started"),
        pytest.param(LimiterRule(1, quotas=(Quota(9, 5 * HOUR),)), BLUE, [0, 0], False, id="starts-are-scarce"),
        pytest.param(LimiterRule(1, quotas=(Quota(9, 5 * HOUR, is_cost=True),)), RED, [3000], False, id="cost-quota"),
    ],
)
def test_worker_time_decides_the_next_turn(
    case: Case, rule: LimiterRule, lane: str, reports: list[int | None], *, is_blue_next: bool
) -> None:
    worker = block_two_lanes(case, rule)
    worker.run(advance_gates(case.keys, [(GATE, EndedAttempt(J1, lane, used_ms)) for used_ms in reports]))
    assert worker.finish(J1) == [J5 if is_blue_next else J2]


def test_corrupt_share_strands_no_job(case: Case) -> None:
    worker = block_two_lanes(case, LimiterRule(1))
    case.body.load(case.seed().string(case.keys.gate("share", GATE), b"x").state())
    assert sorted(finish_all(worker)) == [J1, J2, J3, J4, J5]


def test_duplicate_raises_the_priority_of_a_blocked_job_within_its_lane(case: Case) -> None:
    worker, key = Consumer(case, LimiterRule(1)), UniqueKey("k", UniqueRule.DEBOUNCE)
    worker.enqueue(J1, J2, lane=RED)
    worker.run(enqueue_unique(case.keys, J3, b"p", key, lane=RED))
    worker.start()
    worker.run(enqueue_job(case.keys, NewJob(J4, b"p", lane=RED, priority=2)))
    worker.start()
    worker.run(enqueue_unique(case.keys, J5, b"p", key, lane=RED, priority=1))
    assert finish_all(worker) == [J1, J4, J3, J2]
