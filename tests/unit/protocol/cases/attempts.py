"""Cases for claiming, renewing and acknowledging jobs."""

from echomq.protocol import Claimed, Completed, Completion, Corrupt, Dead, Empty, Gone, Paused, Scheduled, Stale, Taken
from echomq.protocol.ack.calls import bury, complete, complete_many, delay, release, retry
from echomq.protocol.ack.records import Delayed, Released
from echomq.protocol.attempt.calls import (
    clear_crashes,
    extend,
    extend_many,
    get_attempt_info,
    has_dependents,
    mark_started,
    mark_stopping,
)
from echomq.protocol.attempt.records import AttemptInfo, Extended, NotExtended
from echomq.protocol.claim.calls import claim, take, wake
from echomq.protocol.records import Token, Updated
from tests.unit.protocol.cases.base import BASE, JOB, JOB_GONE, KEYS, OTHER_JOB, STALE, TOKEN, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(
        claim(KEYS, lease_ms=5),
        "pending active .",
        (5,),
        ([], Empty()),
        ([JOB, b"p", 3], Claimed(JOB, b"p", TOKEN)),
        ([JOB, None, 3], Claimed(JOB, None, TOKEN)),
    ),
    call_case(
        complete(KEYS, JOB, TOKEN),
        "active $",
        (JOB, 3, BASE),
        (1, Completed(JOB)),
        (0, Gone(JOB)),
        (STALE, Stale(JOB)),
    ),
    call_case(complete(KEYS, JOB, TOKEN, result=b"r", result_ttl_ms=9), "active $", (JOB, 3, BASE, 9, b"r")),
    call_case(complete(KEYS, JOB, TOKEN, result=b"r"), "active $", (JOB, 3, BASE, b"", b"r")),
    call_case(complete(KEYS, JOB, TOKEN, result_ttl_ms=9), "active $", (JOB, 3, BASE, 9, b"")),
    call_case(
        complete_many(KEYS, [Completion(JOB, TOKEN), Completion(OTHER_JOB, TOKEN, b"r", 9)]),
        "active .",
        (JOB, 3, b"", b"", OTHER_JOB, 3, 9, b"r"),
        ([b"completed", b"gone"], (Completed(JOB), Gone(OTHER_JOB))),
        ([b"stale", b"broken"], (Stale(JOB), Corrupt(OTHER_JOB))),
    ),
    call_case(
        delay(KEYS, JOB, TOKEN, delay_ms=8),
        "$ active schedule",
        (JOB, 3, b"in", 8),
        (1, Delayed(JOB)),
        (JOB_GONE, Gone(JOB)),
        (STALE, Stale(JOB)),
    ),
    call_case(delay(KEYS, JOB, TOKEN, at_ms=8, uncounted=True), "$ active schedule", (JOB, 3, b"at", 8, b"1")),
    call_case(
        delay(KEYS, JOB, TOKEN, at_ms=8, uncounted=True, unknown_deferrals=4),
        "$ active schedule",
        (JOB, 3, b"at", 8, b"1", 4),
    ),
    call_case(delay(KEYS, JOB, TOKEN, at_ms=8, unknown_deferrals=4), "$ active schedule", (JOB, 3, b"at", 8, b"", 4)),
    call_case(
        extend(KEYS, JOB, TOKEN, lease_ms=5),
        "active $",
        (JOB, 3, 5),
        (1, Extended(JOB)),
        (-1, Gone(JOB)),
        (STALE, Stale(JOB)),
    ),
    call_case(
        extend_many(KEYS, [(JOB, TOKEN), (OTHER_JOB, Token(4))], lease_ms=5),
        "active",
        (BASE, 5, JOB, 3, OTHER_JOB, 4),
        ([], NotExtended(())),
        ([OTHER_JOB], NotExtended((OTHER_JOB,))),
    ),
    call_case(
        take(KEYS, lease_ms=5, size=2),
        "ring pending active meta wake dead .",
        (5, 2, b"", b"", 1000),
        ([b"paused"], Paused()),
        (
            [b"taken", 1, 0, 0, [], [[JOB, b"p", 3, b"red"], [OTHER_JOB, None, 3, b""]]],
            Taken(
                (Claimed(JOB, b"p", TOKEN, "red"), Claimed(OTHER_JOB, None, TOKEN)),
                more=True,
                full=False,
                due=False,
                wait_ms=0,
            ),
        ),
        (
            [b"empty", 0, 1, 0, [OTHER_JOB], []],
            Taken((), more=False, full=False, due=True, wait_ms=0, corrupt=(OTHER_JOB,)),
        ),
        ([b"full", 0, 0, 7, [], []], Taken((), more=False, full=True, due=False, wait_ms=7)),
    ),
    call_case(
        take(KEYS, lease_ms=5, size=2, wakeups=b"9", timekeeper="me", park_ms=77),
        "ring pending active meta wake dead .",
        (5, 2, b"9", b"me", 77),
    ),
    call_case(wake(KEYS, wakeups=9, timekeeper="me"), "wake ring pending .", (9, b"me"), (1, True), (0, False)),
    call_case(wake(KEYS, wakeups=9), "wake ring pending .", (9, b"")),
    call_case(
        release(KEYS, JOB, TOKEN),
        "active $ .",
        (JOB, 3),
        ([b"released"], Released(JOB)),
        ([b"stale"], Stale(JOB)),
        ([b"gone"], Gone(JOB)),
    ),
    call_case(
        retry(KEYS, JOB, TOKEN, delay_ms=8, max_attempts=5, error="why"),
        "active schedule dead $",
        (JOB, 3, 8, 5, b"why", BASE),
        (b"scheduled", Scheduled(JOB)),
        (b"dead", Dead(JOB)),
        (STALE, Stale(JOB)),
        (JOB_GONE, Stale(JOB)),
    ),
    call_case(
        bury(KEYS, JOB, TOKEN, error="e"),
        "active schedule dead $",
        (JOB, 3, 0, 0, b"e", BASE),
        (b"dead", Dead(JOB)),
        (JOB_GONE, Gone(JOB)),
        (STALE, Stale(JOB)),
    ),
    call_case(clear_crashes(KEYS, JOB, TOKEN), "$", (3,), (1, Updated(JOB)), (-1, Gone(JOB)), (STALE, Stale(JOB))),
    call_case(mark_stopping(KEYS, [(JOB, TOKEN)]), "active", (BASE, JOB, 3), ([], ()), ([JOB.encode()], (JOB,))),
    call_case(
        mark_started(KEYS, [(JOB, TOKEN)], limits={JOB: 1}),
        "active",
        (BASE, JOB, 3, 1),
        ([], ()),
        ([JOB.encode()], (JOB,)),
    ),
    call_case(has_dependents(KEYS, [JOB]), ".", (JOB,), (0, False), (1, True)),
    call_case(
        get_attempt_info(KEYS, [JOB, OTHER_JOB]),
        ".",
        (JOB, OTHER_JOB),
        (
            [[b"2", b"\x00", b"\xff", b"7", b"5", b"1", b"3", b"f"], b"gone"],
            (AttemptInfo(JOB, 2, b"\x00", "\ufffd", 7, 5, 1, 3, b"f"), Gone(OTHER_JOB)),
        ),
        ([[b"0", None, None, b"0", b"0", b"0", b"0", None], b"broken"], (AttemptInfo(JOB, 0), Corrupt(OTHER_JOB))),
        ([[b"0", b"", b"", b"0", b"0", b"0", b"0", None]], (AttemptInfo(JOB, 0, b"", ""),)),
    ),
)
