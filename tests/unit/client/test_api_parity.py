"""What the faces make of calls before and after they run: how many go out together, and what is asked again."""

from collections.abc import Sequence
from concurrent.futures import Future
from functools import cache
from typing import TypeVar

import pytest

from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.client._sync.schedules import SyncSchedules
from echomq.client.node_lease import NodeIdLease
from echomq.errors import EchoMQError, InvalidIdError, WrongTypeError
from echomq.protocol.call import Call, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.records import Completed, Completion, Gone, Token

A = TypeVar("A")
IDS = [JobId.from_snowflake(number) for number in range(1, 2_501)]


class Told:
    """Runs each call by `reply_to`, and notes how many jobs it named and how many calls went out together."""

    def __init__(self, *, most: int = 1_000) -> None:
        self.most = most
        self.asked: list[int] = []
        self.together: list[int] = []
        self.refuses: set[int] = set()

    def run(self, call: Call[A]) -> A:
        jobs = [arg for arg in call.args if isinstance(arg, bytes) and arg.startswith(b"JOB")]
        self.asked.append(len(jobs))
        reply: Reply
        match call.transition.name:
            case "watch_many":
                reply = [[b"gone"] for _ in jobs[: self.most]]
            case "get_attempt_info" | "get_summaries":
                reply = [b"gone" for _ in jobs[: self.most]]
            case "complete_many":
                reply = [b"completed" for _ in jobs]
            case name:
                assert name == "get_result"
                reply = [b"gone"]
        return call.decode(reply)

    def run_all(self, calls: Sequence[Call[A]]) -> list[A | EchoMQError]:
        self.together.append(len(calls))
        refusal = WrongTypeError("WRONGTYPE of a test", operation="a call")
        return [refusal if len(self.asked) in self.refuses else self.run(call) for call in calls]

    def wait(self, future: "Future[None]") -> None:
        raise AssertionError(f"{future} is waited for")


def jobs_of(told: Told) -> SyncJobs:
    return SyncJobs("mail", told, cache(lambda: NodeIdLease(node_id=1)), max_payload_bytes=10)


@pytest.mark.parametrize(
    ("most", "asked"), [(1_000, [1_000, 1_000, 500]), (900, [1_000, 1_000, 700]), (999, [1_000, 1_000, 502])]
)
def test_what_an_answer_leaves_out_is_asked_next(most: int, asked: list[int]) -> None:
    for ask in ("watch_many", "get_attempt_info", "get_summaries"):
        told = Told(most=most)
        jobs = jobs_of(told)
        answers: Sequence[object]
        match ask:
            case "get_attempt_info":
                answers = jobs.get_attempt_info(IDS)
            case "get_summaries":
                answers = jobs.get_summaries(IDS)
            case _:
                answers = jobs.watch_many(IDS, listener="me")
        assert answers == [Gone(job) for job in IDS]
        assert told.asked == asked


def test_nothing_is_asked_about_no_jobs() -> None:
    told = Told()
    jobs = jobs_of(told)
    assert (
        jobs.get_attempt_info([])
        == jobs.watch_many([], listener="me")
        == jobs.get_results([])
        == jobs.complete_many([])
        == []
    )
    assert (told.asked, told.together) == ([], [])


def test_an_id_that_is_none_is_refused_before_anything_is_sent() -> None:
    told = Told()
    with pytest.raises(InvalidIdError):
        jobs_of(told).watch_many([*IDS, "nobody"], listener="me")
    assert told.asked == []


def test_many_looks_go_out_a_thousand_at_a_time_in_order() -> None:
    told = Told()
    assert jobs_of(told).get_results(IDS) == [Gone(job) for job in IDS]
    assert told.together == [1_000, 1_000, 500]


def test_many_batches_go_out_sixteen_at_a_time() -> None:
    told = Told()
    done = [Completion(IDS[number % 1_000], Token(1)) for number in range(17_001)]
    assert jobs_of(told).complete_many(done) == [Completed(one.job_id) for one in done]
    assert told.together == [16, 2]
    assert told.asked == [*[1_000] * 17, 1]


def test_the_first_refusal_is_raised_and_no_more_is_sent() -> None:
    told = Told()
    told.refuses = {700}
    with pytest.raises(WrongTypeError):
        jobs_of(told).get_results(IDS)
    assert told.together == [1_000]


def test_a_face_says_which_queue_it_speaks_of() -> None:
    told, jobs = Told(), jobs_of(Told())
    schedules = SyncSchedules(jobs, told, cache(lambda: NodeIdLease(node_id=1)), max_payload_bytes=10)
    for face in (jobs, SyncLanes("mail", told), schedules):
        assert (face.queue, face.keys.queue) == ("mail", "mail")
        assert repr(face) == f"{type(face).__name__}('mail')"
