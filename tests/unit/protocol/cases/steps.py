"""Cases for durable steps and signals."""

from echomq.protocol import Duplicate, Enqueued, Gone, JournalFull, Locked, NewJob, Stale
from echomq.protocol.ack.records import Delayed
from echomq.protocol.jobs.records import StateChanged
from echomq.protocol.records import Updated
from echomq.protocol.steps.calls import load_journal, rerun_job, save_step, send_signal, suspend
from echomq.protocol.steps.records import (
    Journal,
    NewRecord,
    Record,
    RecordKind,
    Replaced,
    SignalSent,
    StepFinished,
    StepMissing,
    Suspension,
)
from tests.unit.protocol.cases.base import JOB, JOB_GONE, KEYS, OTHER_JOB, STALE, TOKEN, CallCase, call_case

__all__ = ["CASES"]

_SLEEP = Record("nap", 2, RecordKind.SLEEP, 10, 15, b"\x00")
_RESULT = Record("a b", 1, RecordKind.RESULT, 9, 0, b"1 2", duration_ms=7, place="branch")
_SIGNAL = Record("go 1f", 1, RecordKind.SIGNAL, 11, 0, b"null", sender="ada")
_FIELDS = {
    b"step:nap": b"2 sleep 10 15 \x00",
    b"step:a b": b"1 result 9 0+7 1 2",
    b"place:a b": b"branch",
    b"step:malformed": b"3 result",
    b"step:newer": b"4 unknown 9 0 ",
    b"signal:go 1f": b"1 signal 11 0 null\0ada",
    b"signals": b"2 8",
    b"revivals": b"4",
}

CASES: tuple[CallCase, ...] = (
    call_case(
        save_step(KEYS, JOB, TOKEN, NewRecord("nap", RecordKind.SLEEP, b"\x00", delay_ms=5)),
        "active $ .",
        (JOB, 3, b"nap", b"sleep", b"in", 5, b"\x00", 0, 1, 2**20, b"", b"", b""),
        ([b"saved", b"2 sleep 10 15 "], Journal(10, (_SLEEP,))),
        ([b"saved"], Updated(JOB)),
        ([b"finished"], StepFinished(JOB)),
        ([b"missing"], StepMissing(JOB)),
        ([b"full"], JournalFull(JOB)),
        ([b"gone"], Gone(JOB)),
        ([b"stale"], Stale(JOB)),
    ),
    call_case(
        rerun_job(
            KEYS,
            NewJob(JOB, b"p"),
            [Record("go 1f", 4, RecordKind.SIGNAL, 11, 0, b"1", sender="ada")],
            OTHER_JOB,
            (3, Journal(signal_count=2)),
        ),
        f"$ job:{OTHER_JOB} dead .",
        (JOB, b"p", b"", b"", b"", b"", 0, OTHER_JOB, b"3 2 ", b"go 1f", b"signal", 11, 0, b"", b"1\0ada"),
        (1, Enqueued(JOB)),
        ([b"duplicate"], Duplicate(JOB)),
        ([b"changed"], StateChanged(OTHER_JOB)),
    ),
    call_case(
        load_journal(KEYS, JOB),
        "$",
        (),
        ([12, []], Journal(12)),
        (
            [12, [part for pair in _FIELDS.items() for part in pair]],
            Journal(12, (_RESULT, _SLEEP), (_SIGNAL,), 2, 4),
        ),
    ),
    call_case(
        suspend(KEYS, JOB, TOKEN, Suspension("review", 15, ("yes", "no"), 2)),
        "$ active schedule .",
        (JOB, 3, b"signal", b"review\nyes\nno", 15, 2, b"", 0),
        (1, Delayed(JOB)),
        (STALE, Stale(JOB)),
        (JOB_GONE, Gone(JOB)),
    ),
    call_case(
        send_signal(KEYS, JOB, "yes", b"1", key="a", sender="ada"),
        "$ schedule .",
        (JOB, b"yes", b"ca978112ca1bbdcafac231b3", b"1\0ada"),
        ([b"sent"], SignalSent(JOB)),
        ([b"sent", b"\nok\nno"], SignalSent(JOB, ("ok", "no"))),
        ([b"duplicate"], Duplicate(JOB)),
        ([b"full"], JournalFull(JOB)),
        ([b"locked"], Locked(JOB)),
        ([b"rerun", OTHER_JOB.encode()], Replaced(OTHER_JOB)),
        ([b"gone"], Gone(JOB)),
    ),
)
