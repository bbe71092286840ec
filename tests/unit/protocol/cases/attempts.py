"""The rows of how attempts begin, go on and end."""

from echomq.protocol.call import ErrorReply
from echomq.protocol.records import (
    AttemptInfo,
    Claimed,
    ClaimedMany,
    Completed,
    Completion,
    Corrupt,
    Dead,
    Delayed,
    Empty,
    Extended,
    Gone,
    LongPollResult,
    NotExtended,
    Paused,
    Released,
    Scheduled,
    Stale,
    Taken,
    Token,
    Updated,
)
from echomq.protocol.transitions.ack import bury, complete, complete_many, delay, release, retry
from echomq.protocol.transitions.attempt import extend, extend_many, get_attempt_info, mark_started, save_checkpoint
from echomq.protocol.transitions.claim import claim, claim_many, take, take_blocking, wake
from tests.unit.protocol.cases.base import BASE, JOB_GONE, KEYS, STALE, J, K, Row, T, row

__all__ = ["ROWS"]

ROWS: tuple[Row, ...] = (
    row(
        claim(KEYS, lease_ms=5),
        "pending active .",
        (5,),
        ([], Empty()),
        ([J, b"p", 3], Claimed(J, b"p", T)),
        ([J, None, 3], Claimed(J, None, T)),
    ),
    row(
        claim_many(KEYS, lease_ms=5, size=2),
        "pending active meta dead .",
        (5, 2),
        ([b"paused"], Paused()),
        ([b"empty", 4, [K], []], ClaimedMany((), 4, (K,))),
        ([b"claimed", 0, [], [[J, b"p", 3]]], ClaimedMany((Claimed(J, b"p", T),), 0)),
        ([b"claimed", 0, [], [[J, None, b"3"]]], ClaimedMany((Claimed(J, None, T),), 0)),
    ),
    row(
        complete(KEYS, J, T),
        "active $",
        (J, 3, BASE),
        (1, Completed(J)),
        (0, Gone(J)),
        (STALE, Stale(J)),
    ),
    row(complete(KEYS, J, T, result=b"r", result_ttl_ms=9), "active $", (J, 3, BASE, 9, b"r")),
    row(complete(KEYS, J, T, result=b"r"), "active $", (J, 3, BASE, b"", b"r")),
    row(complete(KEYS, J, T, result_ttl_ms=9), "active $", (J, 3, BASE, 9, b"")),
    row(
        complete_many(KEYS, [Completion(J, T), Completion(K, T, b"r", 9)]),
        "active .",
        (J, 3, b"", b"", K, 3, 9, b"r"),
        ([b"completed", b"gone"], (Completed(J), Gone(K))),
        ([b"stale", b"broken"], (Stale(J), Corrupt(K))),
    ),
    row(
        delay(KEYS, J, T, delay_ms=8),
        "$ active schedule",
        (J, 3, b"in", 8),
        (1, Delayed(J)),
        (JOB_GONE, Gone(J)),
        (STALE, Stale(J)),
    ),
    row(delay(KEYS, J, T, at_ms=8, uncounted=True), "$ active schedule", (J, 3, b"at", 8, b"1")),
    row(
        delay(KEYS, J, T, at_ms=8, uncounted=True, unknown_deferrals=4), "$ active schedule", (J, 3, b"at", 8, b"1", 4)
    ),
    row(delay(KEYS, J, T, at_ms=8, unknown_deferrals=4), "$ active schedule", (J, 3, b"at", 8, b"", 4)),
    row(extend(KEYS, J, T, lease_ms=5), "active $", (J, 3, 5), (1, Extended(J)), (-1, Gone(J)), (STALE, Stale(J))),
    row(
        extend_many(KEYS, [(J, T), (K, Token(4))], lease_ms=5),
        "active",
        (BASE, 5, J, 3, K, 4),
        ([], NotExtended(())),
        ([K], NotExtended((K,))),
    ),
    row(
        take(KEYS, lease_ms=5, size=2),
        "ring pending active meta wake dead .",
        (5, 2, b"", b"", 1000),
        ([b"paused"], Paused()),
        (
            [b"taken", 1, 0, 0, [], [[J, b"p", 3, b"red"], [K, None, 3, b""]]],
            Taken((Claimed(J, b"p", T, "red"), Claimed(K, None, T)), more=True, full=False, due=False, wait_ms=0),
        ),
        ([b"empty", 0, 1, 0, [K], []], Taken((), more=False, full=False, due=True, wait_ms=0, corrupt=(K,))),
        ([b"full", 0, 0, 7, [], []], Taken((), more=False, full=True, due=False, wait_ms=7)),
    ),
    row(
        take(KEYS, lease_ms=5, size=2, wakeups=b"9", watcher="me", park_ms=77),
        "ring pending active meta wake dead .",
        (5, 2, b"9", b"me", 77),
    ),
    row(
        take_blocking(KEYS, lease_ms=5, size=2, watcher="me", park_ms=77, block_ms=9),
        "ring pending active meta wake dead .",
        (5, 2, b"", b"me", 77, b"BLOCK", 9),
        ([b"paused", 3], LongPollResult(Paused(), 3)),
        ([b"paused", -1], LongPollResult(Paused(), 0, can_block=False)),
        ([b"empty", 0, 0, 0, [], [], 12], LongPollResult(None, 12)),
        (ErrorReply("UNBLOCKED by an operator"), LongPollResult(None, 0)),
        (
            [b"taken", 0, 0, 7, [], [[J, b"p", 3, b""]], 0],
            LongPollResult(Taken((Claimed(J, b"p", T),), more=False, full=False, due=False, wait_ms=7), 0),
        ),
        (
            [b"empty", 0, 0, 7, [], [], -1],
            LongPollResult(Taken((), more=False, full=False, due=False, wait_ms=7), 0, can_block=False),
        ),
    ),
    row(wake(KEYS, wakeups=9, watcher="me"), "wake ring pending .", (9, b"me"), (1, True), (0, False)),
    row(wake(KEYS, wakeups=9), "wake ring pending .", (9, b"")),
    row(
        release(KEYS, J, T),
        "active $ .",
        (J, 3),
        ([b"released"], Released(J)),
        ([b"stale"], Stale(J)),
        ([b"gone"], Gone(J)),
    ),
    row(
        retry(KEYS, J, T, delay_ms=8, max_attempts=5, error="why"),
        "active schedule dead $",
        (J, 3, 8, 5, b"why", BASE),
        (b"scheduled", Scheduled(J)),
        (b"dead", Dead(J)),
        (STALE, Stale(J)),
        (JOB_GONE, Stale(J)),
    ),
    row(
        bury(KEYS, J, T, error="e"),
        "active schedule dead $",
        (J, 3, 0, 0, b"e", BASE),
        (b"dead", Dead(J)),
        (JOB_GONE, Gone(J)),
        (STALE, Stale(J)),
    ),
    row(
        save_checkpoint(KEYS, J, T, b"\x00"),
        "active $ .",
        (J, 3, b"\x00"),
        ([b"saved"], Updated(J)),
        ([b"gone"], Gone(J)),
        ([b"stale"], Stale(J)),
    ),
    row(
        mark_started(KEYS, J, T),
        "active $",
        (J, 3),
        ([b"begun"], Updated(J)),
        ([b"gone"], Gone(J)),
        ([b"stale"], Stale(J)),
    ),
    row(
        get_attempt_info(KEYS, [J, K]),
        ".",
        (J, K),
        (
            [[b"2", b"\x00", b"\xff", b"7", b"5", b"1"], b"gone"],
            (AttemptInfo(J, 2, b"\x00", "\ufffd", 7, 5, 1), Gone(K)),
        ),
        ([[b"0", None, None, b"0", b"0", b"0"], b"broken"], (AttemptInfo(J, 0), Corrupt(K))),
        ([[b"0", b"", b"", b"0", b"0", b"0"]], (AttemptInfo(J, 0, b"", ""),)),
    ),
)
