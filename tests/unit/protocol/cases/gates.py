"""Sample calls of the handles for gates."""

from echomq.protocol import Duplicate, Enqueued, Gone, NewJob, Stale
from echomq.protocol.ack.records import Delayed
from echomq.protocol.enqueue.calls import enqueue_job
from echomq.protocol.gates import calls
from echomq.protocol.gates.records import (
    Admitted,
    BlockedJobs,
    Blocker,
    EndedAttempt,
    LimiterMode,
    LimiterPause,
    LimiterRule,
    LimitersAdvanced,
    PausedLimiter,
    PausedLimiters,
    Quota,
    Refused,
    StoredRule,
)
from echomq.protocol.limits.records import RateLimit
from tests.unit.protocol.cases.base import JOB, KEYS, OTHER_JOB, TOKEN, CallCase, call_case

__all__ = ["CASES"]

_RULE = LimiterRule(1, RateLimit(30, 60_000, 5), LimiterMode.SKIP, (Quota(2, 10), Quota(9, 10, is_cost=True)))
_ADVANCED = (
    ([2, -1, 0, 1], LimitersAdvanced(2, None, more=False, has_limiters=True)),
    ([0, 50, 1, 0], LimitersAdvanced(0, 50, more=True, has_limiters=False)),
)

CASES: tuple[CallCase, ...] = (
    call_case(
        enqueue_job(KEYS, NewJob(JOB, b"p", limiter="t:k", is_ordered=True)),
        "$ pending wake",
        (JOB, b"p", b"", b"\ngate t:k\nordered 1"),
        (1, Enqueued(JOB)),
        (0, Duplicate(JOB)),
    ),
    call_case(
        calls.admit(KEYS, JOB, TOKEN, declared=("t:k", _RULE), task="t", cost=3),
        "$ active gates gate_rules .",
        (JOB, 3, b"t:k", b"1|30 60000 5,j2/10,c9/10|skip", b"t", 3),
        ([b"admitted", 1, 0], Admitted(needs_advance=True)),
        ([b"admitted", 0, 1], Admitted(needs_advance=False, joined_late=True)),
        ([b"refused", b"t"], Refused("t")),
        ([b"stale"], Stale(JOB)),
    ),
    call_case(
        calls.admit_many(KEYS, [calls.admit(KEYS, JOB, TOKEN, task="t"), calls.admit(KEYS, JOB, TOKEN, cost=3)]),
        "active gates gate_rules .",
        (JOB, 3, b"", b"", b"t", b"0", JOB, 3, b"", b"", b"", 3),
        ([[b"admitted", 0, 0], [b"stale"]], [Admitted(needs_advance=False), Stale(JOB)]),
        ([[b"refused", b"t"]], [Refused("t")]),
    ),
    call_case(
        calls.block(KEYS, JOB, TOKEN, "t:k", held_ms=4),
        "$ active schedule gate:waiting:t:k gates .",
        (JOB, 3, b"t:k", 4),
        ([b"blocked"], Delayed(JOB)),
        ([b"gone"], Gone(JOB)),
        ([b"stale"], Stale(JOB)),
    ),
    call_case(
        calls.advance_gates(KEYS, [("t:k", EndedAttempt(JOB, "red", 0, TOKEN)), ("t", None)]),
        ".",
        (b"t:k", JOB, b"red", 0, 3, b"t", b"", b"", b"", b""),
        *_ADVANCED,
    ),
    call_case(
        calls.block_and_pause(KEYS, JOB, TOKEN, duration_ms=4, alone_ms=8),
        "$ active schedule gates .",
        (JOB, 3, 4, 8),
        ([b"delayed"], Delayed(JOB)),
        ([b"gone"], Gone(JOB)),
        ([b"stale"], Stale(JOB)),
    ),
    call_case(
        calls.pause_gate(KEYS, "t:k", duration_ms=None),
        "gates .",
        (b"t:k", b""),
        ([b"", b""], LimiterPause(None)),
        ([9, JOB.encode()], LimiterPause(9, JOB)),
    ),
    call_case(calls.resume_gate(KEYS, "t:k"), ".", (b"t:k",), (1, True), (0, False)),
    call_case(
        calls.get_gate_pauses(KEYS, limit=1, after=(8, "t:j")),
        "gate_pauses .",
        (1, 8, b"t:j", b""),
        ([0, 0, []], PausedLimiters(0, [])),
        (
            [3, 1, [[b"t:k", [9, b""], 2, JOB.encode()]]],
            PausedLimiters(3, [PausedLimiter("t:k", LimiterPause(9), 2, JOB)], (9, "t:k")),
        ),
    ),
    call_case(calls.sweep_gates(KEYS, {"t": LimiterRule(2)}), "gates gate_rules .", (b"t:", b"2||"), *_ADVANCED),
    call_case(
        calls.set_task_rule(KEYS, "t", paused=True, concurrency=None),
        "gate_rules gates meta lua_only",
        (b"t", b"1", b"", b"keep"),
        (1, True),
        (0, False),
    ),
    call_case(
        calls.get_task_rules(KEYS),
        "gate_rules",
        (),
        (
            [[b"t:", b"1", b"30 60000 5,j2/10,c9/10", b"skip", 3]],
            [StoredRule("t", is_declared=True, rule=_RULE, waiting=3)],
        ),
    ),
    call_case(
        calls.count_blocked(KEYS, "acme"),
        "gate_lanes .",
        (b"acme",),
        ([], BlockedJobs()),
        ([3, JOB.encode(), 9, 1], BlockedJobs(3, JOB, 9, is_exhausted=True)),
        ([3, JOB.encode(), b"", 0], BlockedJobs(3, JOB, None)),
    ),
    call_case(
        calls.get_blocker(KEYS, JOB),
        "$ .",
        (JOB,),
        ([], None),
        (
            [b"t:k", 2, 9, b"", b"", b"c5/1000", 8, 12, b"", b""],
            Blocker("t:k", 2, 9, quota=Quota(5, 1000, is_cost=True), fits_at_ms=8, paced_until_ms=12),
        ),
        (
            [b"t:k", b"", b"", OTHER_JOB.encode(), b"dead", b"", b"", b"", b"", b""],
            Blocker("t:k", head=OTHER_JOB, is_head_dead=True),
        ),
        ([b"t:k", *[b""] * 7, [9, b""], JOB.encode()], Blocker("t:k", pause=LimiterPause(9), probe=JOB)),
    ),
)
