"""watch_many, and what its listeners are told by whatever ends a job: docs/wire.md, Watchers."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from msgspec import structs

from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.records import Completion, Corrupt, Failed, Finished, Gone, Token, Waiting
from echomq.protocol.states import JobState
from echomq.protocol.transitions.ack import bury, complete, complete_many, release, retry
from echomq.protocol.transitions.jobs import cancel, remove
from echomq.protocol.transitions.maintenance import greap_group, reap
from echomq.protocol.transitions.results import decode_notification, watch_job, watch_many
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, J5, J6, PARENT, RED
from tests.support.state import HOUR, Seed, make_job_id

red = RED.encode()
ONE, TWO = Token(1), Token(2)


# --- asking -----------------------------------------------------------------------------------------------------------


def ended(case: Case) -> Seed:
    kept = case.keys.job_result(J1)
    seed = case.seed().fields(kept, result=b"\x00\xff", attempts=3, completed_at=0).dead(J2, 2, last_error=b"\xff")
    seed.ttls[kept] = 2
    return seed


def test_how_jobs_ended_is_told_at_once_and_changes_nothing(case: Case) -> None:
    case.given(ended(case).fields(case.keys.job(J4), lock=b"1").corrupt_row(J5))
    told = case.body.run(watch_many(case.keys, "me", [J1, J2, J3, J4, J5]))
    finished = told[0]
    assert isinstance(finished, Finished)
    assert finished == Finished(J1, b"\x00\xff", 3, finished.completed_at_ms)
    assert told[1:] == (Failed(J2, "\ufffd", 2), Gone(J3), Gone(J4), Corrupt(J5))
    case.assert_no_change(watch_many(case.keys, "me", [J2, J3]), (Failed(J2, "\ufffd", 2), Gone(J3)))
    case.assert_no_change(watch_job(case.keys, "me", J5), Corrupt(J5))


def test_what_has_not_ended_has_its_listener_remembered_once(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=1).pending(J2, group=red).scheduled(J3, due=1)
    seed.row(J4, state=b"awaiting_children").row(J5)
    case.given(seed)
    states = [JobState.ACTIVE, JobState.PENDING, JobState.SCHEDULED, JobState.AWAITING_CHILDREN, JobState.UNKNOWN]
    jobs = [J1, J2, J3, J4, J5]
    answers = tuple(Waiting(job, state, int(job == J1)) for job, state in zip(jobs, states, strict=True))
    for job in jobs:
        seed.row(job, watchers=b"me:1")
    case.assert_step(watch_many(case.keys, "me:1", jobs), answers, seed)
    case.assert_no_change(watch_many(case.keys, "me:1", jobs), answers)
    case.assert_no_change(watch_job(case.keys, "me:1", J1), answers[0])
    case.assert_step(watch_job(case.keys, "you", J1), answers[0], seed.copy().row(J1, watchers=b"me:1 you"))


def test_the_last_eight_listeners_are_remembered(case: Case) -> None:
    seed = case.seed().pending(J1, watchers=b"a b c d e f g h")
    case.given(seed)
    case.assert_no_change(watch_job(case.keys, "a", J1), Waiting(J1, JobState.PENDING, 0))
    after = seed.copy().row(J1, watchers=b"b c d e f g h me")
    case.assert_step(watch_job(case.keys, "me", J1), Waiting(J1, JobState.PENDING, 0), after)


def test_what_another_program_wrote_there_is_put_in_order(case: Case) -> None:
    case.given(case.seed().pending(J1, watchers=b"  a  b " + b"c" * 500))
    after = case.seed().pending(J1, watchers=b"a b " + b"c" * 500 + b" me")
    case.assert_step(watch_job(case.keys, "me", J1), Waiting(J1, JobState.PENDING, 0), after)


def test_a_number_that_is_none_breaks_one_answer_and_not_the_others(case: Case) -> None:
    seed = (
        ended(case).fields(case.keys.job_result(J1), attempts=b"x").without(case.keys.job_result(J1), b"completed_at")
    )
    case.given(seed.row(J2, attempts=b"x").pending(J3, b"x"))
    assert case.body.run(watch_many(case.keys, "me", [J1, J2, J3, J4])) == (
        Corrupt(J1),
        Corrupt(J2),
        Corrupt(J3),
        Gone(J4),
    )


def test_a_kept_result_of_another_type_breaks_one_answer(case: Case) -> None:
    case.given(case.seed().string(case.keys.job_result(J1), b"x"))
    case.assert_no_change(watch_many(case.keys, "me", [J1, J2]), (Corrupt(J1), Gone(J2)))


def test_a_reply_ends_behind_four_mebibytes(case: Case) -> None:
    jobs = [make_job_id(number) for number in range(1, 11)]
    seed = case.seed()
    for job in jobs:
        seed.dead(job, 1, last_error=b"x" * (1 << 20))
    case.given(seed)
    assert len(case.body.run(watch_many(case.keys, "me", jobs))) == 5
    assert len(case.body.run(watch_many(case.keys, "me", jobs[5:]))) == 5


@pytest.mark.parametrize("listener", [b"", b"x" * 65, b"a b", b"\xff", b"\n"])
def test_what_is_no_name_of_a_listener_is_refused(case: Case, listener: bytes) -> None:
    case.given(case.seed().pending(J1))
    case.assert_error_code(structs.replace(watch_job(case.keys, "me", J1), args=(listener, J1)), "ERR")


@pytest.mark.parametrize("body", ["lua"], indirect=True)  # nobody else can send the model a batch
def test_a_batch_has_at_most_a_thousand_ids(case: Case) -> None:
    call = watch_job(case.keys, "me", J1)
    case.assert_error_code(structs.replace(call, args=(b"me", *(J1,) * 1001)), "ERR")


# --- being told -------------------------------------------------------------------------------------------------------


def told(case: Case, call: Call[object]) -> list[tuple[bytes, Finished | Failed | Gone | JobId | None]]:
    """Run the call and return what its listeners heard. An instant is checked, and left out."""
    case.body.subscribe()
    case.body.published()
    case.body.run(call)
    heard = []
    for channel, message in case.body.published():
        ending = decode_notification(message)
        if isinstance(ending, Finished):
            assert abs(ending.completed_at_ms - case.body.at_ms(0)) < HOUR / 2
            ending = replace(ending, completed_at_ms=0)
        heard.append((channel.removeprefix(case.keys.base), ending))
    return heard


DONE, DEAD, GONE = Finished(J1, b"\x00\nr", 2, 0), Failed(J1, "boom", 2), Gone(J1)
LAPSED = Failed(J1, "lease lapsed on attempt 2, and no attempt is left", 2)
ENDINGS: dict[str, tuple[Callable[[Case], Call[object]], object]] = {
    "complete": (lambda c: complete(c.keys, J1, TWO, result=b"\x00\nr"), DONE),
    "complete and keep": (lambda c: complete(c.keys, J1, TWO, result=b"\x00\nr", result_ttl_ms=HOUR), DONE),
    "complete without": (lambda c: complete(c.keys, J1, TWO), Finished(J1, b"", 2, 0)),
    "complete_many": (lambda c: complete_many(c.keys, [Completion(J1, TWO, b"\x00\nr")]), DONE),
    "complete_many and keep": (lambda c: complete_many(c.keys, [Completion(J1, TWO, b"\x00\nr", HOUR)]), DONE),
    "retry": (lambda c: retry(c.keys, J1, TWO, delay_ms=0, max_attempts=2, error="boom"), DEAD),
    "bury": (lambda c: bury(c.keys, J1, TWO, error="boom"), DEAD),
    "remove": (lambda c: remove(c.keys, J1), GONE),
}
LAPSES: dict[str, tuple[Callable[[Case], Call[object]], object]] = {
    "reap": (lambda c: reap(c.keys, max_attempts=2), LAPSED),
    "greap_group": (lambda c: greap_group(c.keys, RED, max_attempts=2), LAPSED),
}
each = pytest.mark.parametrize("name", [*ENDINGS, *LAPSES])


def watched(case: Case, name: str, watchers: bytes = b"me you:2") -> tuple[Seed, Call[object], object]:
    build, ending = {**ENDINGS, **LAPSES}[name]
    fields = {"group": red} if name == "greap_group" else {}
    seed = case.seed().active(J1, 2, expires=-1 if name in LAPSES else 1, watchers=watchers, **fields)
    return seed, build(case), ending


@each
@pytest.mark.parametrize("ceiling", [False, True])
def test_whatever_ends_a_job_tells_its_listeners(case: Case, name: str, *, ceiling: bool) -> None:
    seed, call, ending = watched(case, name)
    case.given(seed.concurrency(5) if ceiling else seed)
    assert told(case, call) == [(b"done:me", ending), (b"done:you:2", ending)]
    row = case.body.dump().get(case.keys.job(J1))
    assert row is None or b"watchers" not in dict(row.value)  # type: ignore[arg-type]  # a hash


@each
def test_the_end_of_a_watched_job_is_that_of_any_other(case: Case, name: str) -> None:
    seed, call, _ = watched(case, name)
    case.given(seed.copy().without(case.keys.job(J1), b"watchers"))
    answer = case.body.run(call)
    after = case.body.dump()
    case.given(seed)
    assert case.body.run(call) == answer
    assert case.body.dump() == after


@each
def test_who_does_not_watch_is_told_nothing(case: Case, name: str) -> None:
    seed, call, _ = watched(case, name)
    case.given(seed.without(case.keys.job(J1), b"watchers"))
    assert told(case, call) == []


@pytest.mark.parametrize("place", ["pending", "scheduled", "lane"])
@pytest.mark.parametrize("verb", [remove, cancel])
def test_the_removal_of_what_waits_is_told(case: Case, place: str, verb: Callable[..., Call[object]]) -> None:
    seed = case.seed()
    match place:
        case "pending":
            seed.pending(J1, watchers=b"me")
        case "lane":
            seed.pending(J1, watchers=b"me", group=red)
        case _:
            seed.scheduled(J1, due=1, watchers=b"me")
    case.given(seed)
    assert told(case, verb(case.keys, J1)) == [(b"done:me", Gone(J1))]


@pytest.mark.parametrize("name", ["retry again", "release", "stale", "recovered", "asked"])
def test_what_ends_nothing_tells_nobody(case: Case, name: str) -> None:
    calls: dict[str, Call[object]] = {
        "retry again": retry(case.keys, J1, TWO, delay_ms=0, max_attempts=3, error="boom"),
        "release": release(case.keys, J1, TWO),
        "stale": complete(case.keys, J1, ONE),
        "recovered": reap(case.keys, max_attempts=3),
        "asked": cancel(case.keys, J1),
    }
    case.given(case.seed().active(J1, 2, expires=-1 if name == "recovered" else 1, watchers=b"me"))
    assert [one for one in told(case, calls[name]) if one[0] != b"cancels"] == []
    assert dict(case.body.dump()[case.keys.job(J1)].value)[b"watchers"] == b"me"  # type: ignore[arg-type]  # a hash


def test_each_of_a_batch_is_told_to_its_own(case: Case) -> None:
    seed = (
        case.seed()
        .active(J1, 1, expires=1, watchers=b"a")
        .active(J2, 1, expires=1)
        .active(J3, 1, expires=1, watchers=b"b a")
    )
    case.given(seed.active(J4, 2, expires=1, watchers=b"a"))
    items = [Completion(job, ONE, bytes(job)) for job in (J3, J2, J1, J1, J4, J5)]
    done = [Finished(job, bytes(job), 1, 0) for job in (J3, J3, J1)]
    heard = told(case, complete_many(case.keys, items))
    assert heard == list(zip([b"done:b", b"done:a", b"done:a"], done, strict=True))


def test_each_death_of_a_reap_is_told(case: Case) -> None:
    seed = case.seed().active(J1, 2, expires=-2, watchers=b"a").active(J2, 1, expires=-1, watchers=b"a")
    case.given(seed.active(J3, 2, expires=-1, watchers=b"b", group=red).in_flight(RED, 1))
    heard = told(case, reap(case.keys, max_attempts=2))
    assert heard == [(b"done:a", LAPSED), (b"done:b", replace(LAPSED, job_id=J3))]


@pytest.mark.parametrize("verb", ["bury", "reap", "cancel"])
def test_a_parent_that_a_child_kills_is_told_to_its_own(case: Case, verb: str) -> None:
    row = case.keys.job(PARENT)
    seed = case.seed().awaiting_children(PARENT, 1, watchers=b"p")
    match verb:
        case "bury":
            seed.active(J1, 2, expires=1, parent=PARENT, watchers=b"c")
            call: Call[object] = bury(case.keys, J1, TWO, error="boom")
        case "reap":
            seed.active(J1, 2, expires=-1, parent=PARENT, watchers=b"c")
            call = reap(case.keys, max_attempts=2)
        case _:
            seed.pending(J1, parent=PARENT, watchers=b"c")
            call = cancel(case.keys, J1)
    case.given(seed)
    ending = {"bury": DEAD, "reap": LAPSED, "cancel": GONE}[verb]
    assert told(case, call) == [(b"done:p", Failed(PARENT, "", 0)), (b"done:c", ending)]
    assert b"watchers" not in dict(case.body.dump()[row].value)  # type: ignore[arg-type]  # a hash


@pytest.mark.parametrize("size", [0, 65536, 65537])
def test_a_long_result_or_error_is_left_for_who_asks(case: Case, size: int) -> None:
    long = b"x" * size
    case.given(case.seed().active(J1, 2, expires=1, watchers=b"me").active(J2, 2, expires=1, watchers=b"me"))
    ending = J1 if size > 65536 else Finished(J1, long, 2, 0)
    assert told(case, complete(case.keys, J1, TWO, result=long)) == [(b"done:me", ending)]
    call = bury(case.keys, J2, TWO, error="")
    args = [*call.args]
    args[call.transition.args.index("reason")] = long
    died = J2 if size > 65536 else Failed(J2, long.decode(), 2)
    assert told(case, structs.replace(call, args=args)) == [(b"done:me", died)]


def test_eight_names_are_told_whatever_another_program_wrote(case: Case) -> None:
    names = [b"a", b"b" * 65, b"c" * 64, b"\xff\x00", b"e", b"f", b"g", b"h", b"i"]
    case.given(case.seed().active(J1, 2, expires=1, watchers=b"  " + b"  ".join(names)))
    heard = [channel for channel, _ in told(case, bury(case.keys, J1, TWO, error=""))]
    assert heard == [b"done:" + name for name in names[:8] if len(name) <= 64]


@pytest.mark.parametrize("watchers", [b"", b" "])
def test_no_names_are_nobodys(case: Case, watchers: bytes) -> None:
    case.given(case.seed().active(J1, 2, expires=1, watchers=watchers).active(J2, 2, expires=1, watchers=watchers))
    assert told(case, complete(case.keys, J1, TWO)) == []
    assert told(case, bury(case.keys, J2, TWO, error="")) == []


def test_a_token_that_is_no_number_is_told_as_zero(case: Case) -> None:
    case.given(case.seed().active(J1, b"x", expires=1, watchers=b"me"))
    call = complete(case.keys, J1, ONE)
    assert told(case, structs.replace(call, args=(J1, b"x", case.keys.base))) == [(b"done:me", Finished(J1, b"", 0, 0))]


def test_an_id_that_is_none_of_ours_is_told_to_nobody(case: Case) -> None:
    job = JobId.from_server(b'JOB"\xff')
    case.given(case.seed().active(job, 2, expires=1, watchers=b"me"))
    case.body.subscribe()
    case.body.published()
    case.body.run(complete(case.keys, job, TWO))
    assert case.body.published() == []
    assert case.keys.job(job) not in case.body.dump()


def test_a_revived_job_has_nobody_who_was_told_before(case: Case) -> None:
    case.given(case.seed().active(J6, 2, expires=1, watchers=b"me"))
    assert told(case, bury(case.keys, J6, TWO, error="e")) == [(b"done:me", Failed(J6, "e", 2))]
    case.assert_state(case.seed().dead(J6, 2, last_error=b"e", died_at=0).failed(1))


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"x",
        b"{}",
        b'{"event":"progress","job":"JOB0000000HiaW"}',
        b'{"event":"dead","job":"no"}\nx',
        b'{"event":"dead","job":"JOB0000000HiaW","attempts":"2"}\nx',
        b"\xff\n",
        b"[]",
    ],
)
def test_what_is_no_such_message_is_none(message: bytes) -> None:
    assert decode_notification(message) is None
