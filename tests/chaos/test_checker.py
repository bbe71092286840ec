"""The checker tells broken guarantees from the permitted effects of a fault."""

from math import inf

import pytest

from tests.chaos.checker import Report, check
from tests.chaos.history import (
    Accepted,
    Attempt,
    Confirmed,
    Event,
    Fault,
    Rejected,
    Started,
    StepCalled,
    StepReturned,
    Stored,
    Unfinished,
)

LEASE_S = 3
PARTITION = Fault(repaired_at=12, at=10)
FAILOVER = Fault(repaired_at=12, can_roll_back=True, at=10)
"""At the memory level. At the replicated level a failover excuses nothing, like `PARTITION`."""
BRIEF_FAILOVER = Fault(repaired_at=12, can_roll_back=True, keeps_jobs=True, at=10)
BEFORE, AFTER = 9.0, 13.0


def accepted(at: float = BEFORE, job: int = 1) -> Accepted:
    return Accepted(job, "producer", submitted_at=at, at=at)


def attempt(
    at: float, token: int = 1, *, job_id: str = "A", confirmed: bool = True, stored: bool = True, pid: int = 1
) -> list[Event]:
    """Return the events of one attempt of job 1."""
    key = Attempt(job_id, token, pid)
    return [
        Started(1, key, "worker", at=at),
        *([Confirmed(key, sent_at=at, at=at)] if confirmed else []),
        *([Stored(key, at=at)] if stored else []),
    ]


def interrupted(at: float, token: int = 1) -> list[Event]:
    return attempt(at, token, confirmed=False, stored=False)


def step(start: Started, value: str, at: float, *, is_called: bool = True, returns: bool = True) -> list[Event]:
    """Return the events of step 0 in an attempt, which is replayed unless it is called."""
    return [
        *([StepCalled(start, 0, value, at=at)] if is_called else []),
        *([StepReturned(start, 0, value, began_at=at, at=at)] if returns else []),
    ]


def two_attempts(first_at: float, second_token: int) -> tuple[Started, Started, list[Event]]:
    """Return the starts of two attempts in one process, and a history in which the second completes."""
    first = Started(1, Attempt("A", 1, 1), "worker", at=first_at)
    second = Started(1, Attempt("A", second_token, 1), "worker", at=AFTER + 1)
    return first, second, [accepted(), first, *attempt(second.at, second_token)]


def report_for(*events: Event) -> Report:
    return check(events, lease_s=LEASE_S)


@pytest.mark.parametrize("confirmed", [True, False])
def test_job_completed_once_passes_even_if_the_reply_was_lost(confirmed: bool) -> None:
    report = report_for(PARTITION, accepted(), *attempt(BEFORE, confirmed=confirmed))
    assert report == Report(accepted=1, failover_s=2, recovery_s=2, bound_s=7)


def test_history_without_jobs_fails() -> None:
    assert report_for(PARTITION).violations.keys() == {"no load"}


@pytest.mark.parametrize(("fault", "at"), [(FAILOVER, AFTER), (PARTITION, BEFORE), (BRIEF_FAILOVER, BEFORE)])
def test_accepted_job_without_completion_is_lost(fault: Fault, at: float) -> None:
    report = report_for(fault, accepted(at), *interrupted(at))
    assert (report.lost, report.lost_from_memory, set(report.violations)) == (1, 0, {"lost"})


def test_rollback_at_the_memory_level_is_reported_separately() -> None:
    report = report_for(FAILOVER, accepted())
    assert (report.lost, report.lost_from_memory, report.violations) == (0, 1, {})


def test_job_that_completed_before_it_was_rolled_back_is_not_lost_from_memory() -> None:
    report = report_for(FAILOVER, accepted(), *attempt(BEFORE, stored=False))
    assert (report.lost, report.lost_from_memory, report.violations) == (0, 0, {})


def test_rejected_job_may_be_missing() -> None:
    report = report_for(PARTITION, accepted(), *attempt(BEFORE), Rejected(2, "producer", "timeout", at=11))
    assert (report.accepted, report.rejected, report.violations) == (1, 1, {})


def test_job_left_on_the_server_fails_at_any_level() -> None:
    report = report_for(FAILOVER, accepted(), Unfinished("A", "dead", at=20))
    assert report.violations.keys() == {"unfinished"}


@pytest.mark.parametrize("fault", [PARTITION, FAILOVER])
@pytest.mark.parametrize("second_id", ["A", "B"])
def test_two_surviving_completions_fail(fault: Fault, second_id: str) -> None:
    report = report_for(fault, accepted(), *attempt(BEFORE), *attempt(AFTER, 2, job_id=second_id, confirmed=False))
    assert (report.completed_twice, report.completed_after_rollback) == (1, 0)
    assert report.violations.keys() == {"completed twice"}


@pytest.mark.parametrize("second_token", [1, 2])
def test_completion_repeated_after_a_rollback_is_reported_separately(second_token: int) -> None:
    report = report_for(FAILOVER, accepted(), *attempt(BEFORE, stored=False), *attempt(AFTER, second_token))
    assert (report.completed_twice, report.completed_after_rollback, report.executed_twice) == (0, 1, 1)
    assert report.violations == {}


@pytest.mark.parametrize(("fault", "at"), [(PARTITION, BEFORE), (FAILOVER, AFTER)])
def test_rollback_only_excuses_completions_before_a_failover(fault: Fault, at: float) -> None:
    report = report_for(fault, accepted(), *attempt(at, stored=False), *attempt(AFTER + 1, 2))
    assert report.violations.keys() == {"completed twice", "completion vanished"}


def test_redelivery_counts_as_executed_twice() -> None:
    report = report_for(PARTITION, accepted(), *interrupted(BEFORE), *attempt(AFTER, 2))
    assert (report.executed_twice, report.completed_twice, report.violations) == (1, 0, {})


def test_retry_of_a_failed_attempt_does_not_count_as_executed_twice() -> None:
    failed = Started(1, Attempt("A", 1, 1), "worker", fails=True, at=BEFORE)
    assert report_for(PARTITION, accepted(), failed, *attempt(AFTER, 2)).executed_twice == 0


def test_redelivery_fails_if_leases_must_be_kept() -> None:
    resharding = Fault(repaired_at=12, keeps_leases=True, at=10)
    assert report_for(resharding, accepted(), *interrupted(BEFORE), *attempt(AFTER, 2)).violations.keys() == {
        "lease lost"
    }


@pytest.mark.parametrize(
    ("fault", "claimed_at", "unfenced"), [(PARTITION, 11, 1), (FAILOVER, 11, 0), (FAILOVER, AFTER, 1)]
)
def test_completion_by_a_replaced_attempt_is_unfenced(fault: Fault, claimed_at: float, unfenced: int) -> None:
    report = report_for(fault, accepted(), *attempt(BEFORE, confirmed=False), *interrupted(claimed_at, 2))
    assert (report.unfenced, len(report.violations)) == (unfenced, unfenced)


def test_job_from_the_outbox_may_never_be_lost() -> None:
    report = report_for(FAILOVER, Accepted(1, "outbox", BEFORE, uses_outbox=True, at=BEFORE))
    assert (report.lost, report.lost_from_memory, set(report.violations)) == (1, 0, {"lost from the outbox"})


def test_paused_job_may_wait_but_not_be_lost() -> None:
    paused = Accepted(1, "producer", BEFORE, is_paused=True, at=BEFORE)
    assert not report_for(PARTITION, paused, *attempt(100)).violations
    assert report_for(PARTITION, paused).violations.keys() == {"lost"}


@pytest.mark.parametrize(
    ("fault", "at", "expected"),
    [
        (PARTITION, BEFORE, {"step repeated", "step changed"}),
        (FAILOVER, AFTER, {"step repeated", "step changed"}),
        (FAILOVER, BEFORE, set()),
    ],
)
def test_only_a_rollback_may_repeat_a_confirmed_step(fault: Fault, at: float, expected: set[str]) -> None:
    first, second, events = two_attempts(at, 2)
    report = report_for(fault, *events, *step(first, "a", at), *step(second, "b", second.at))
    assert (set(report.violations), report.steps_repeated) == (expected, bool(expected))


@pytest.mark.parametrize(("replayed", "expected"), [("a", set()), ("b", {"step changed"})])
def test_replayed_step_must_have_its_confirmed_value(replayed: str, expected: set[str]) -> None:
    first, second, events = two_attempts(BEFORE, 2)
    events += [*step(first, "a", BEFORE), *step(second, replayed, second.at, is_called=False)]
    assert report_for(PARTITION, *events).violations.keys() == expected


@pytest.mark.parametrize("at", [BEFORE, AFTER + 2])
def test_replaced_attempt_may_call_a_step_that_it_does_not_store(at: float) -> None:
    first, second, events = two_attempts(BEFORE, 2)
    events += [*step(first, "a", at, returns=False), *step(second, "b", second.at)]
    assert not report_for(PARTITION, *events).violations


@pytest.mark.parametrize(("fault", "expected"), [(PARTITION, {"undone claim used"}), (FAILOVER, set())])
def test_only_a_rollback_may_undo_the_claim_of_a_started_job(fault: Fault, expected: set[str]) -> None:
    assert report_for(fault, *two_attempts(BEFORE, 1)[2]).violations.keys() == expected


def test_undone_claim_may_not_store_a_step() -> None:
    first, _, events = two_attempts(BEFORE, 1)
    report = report_for(FAILOVER, *events, *step(first, "a", AFTER + 2))
    assert (report.unfenced, set(report.violations)) == (1, {"undone claim used"})


def test_undone_claim_may_not_complete_the_job() -> None:
    first = Started(1, Attempt("A", 1, 1), "worker-1", at=BEFORE)
    second = Started(1, Attempt("A", 1, 2), "worker-2", at=AFTER)
    completion = Confirmed(first.attempt, AFTER + 1, at=AFTER + 1), Stored(first.attempt, at=AFTER + 1)
    assert report_for(FAILOVER, accepted(), first, second, *completion).violations.keys() == {"undone claim used"}


def test_replaced_worker_process_fails() -> None:
    report = report_for(PARTITION, accepted(), *interrupted(BEFORE), *attempt(AFTER, 2, pid=2))
    assert report.violations.keys() == {"worker crashed"}


@pytest.mark.parametrize(
    ("submitted_at", "delay_s", "completed_at", "recovery_s"),
    [(BEFORE, 0, 17, 7), (BEFORE, 0, 17.5, 7.5), (20, 0, 25.5, 7.5), (20, 4, 25.5, 3.5)],
)
def test_recovery_is_bounded_by_failover_time_plus_lease_plus_two_seconds(
    submitted_at: float, delay_s: float, completed_at: float, recovery_s: float
) -> None:
    report = report_for(
        FAILOVER, Accepted(1, "producer", submitted_at, delay_s, at=submitted_at), *attempt(completed_at)
    )
    assert (report.recovery_s, report.bound_s) == (recovery_s, 7)
    assert set(report.violations) == ({"slow recovery"} if recovery_s > 7 else set())


@pytest.mark.parametrize("survivor", ["producer", "worker"])
def test_client_that_never_resumes_fails(survivor: str) -> None:
    report = report_for(Fault(repaired_at=12, survivors=(survivor,), at=10), accepted(), *attempt(BEFORE))
    assert (report.recovery_s, set(report.violations)) == (inf, {"slow recovery"})
