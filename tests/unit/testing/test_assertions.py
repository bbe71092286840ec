"""What is enqueued, and what a test is told when something else is."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import InvalidArgumentsError, InvalidOptionError
from echomq.testing import ManualClock, MemoryApp, memory_app

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)

app = EchoMQ("unix:///nowhere/at/all.sock")


@app.task(queue="mail")
async def welcome(user_id: int, *, loud: bool = False) -> None: ...


@app.task(queue="mail")
def goodbye(names: list[str]) -> None: ...


@app.task(queue="other", name="odd")
def odd(lane: str, delay: datetime) -> None: ...


@app.task(queue="other")
def many(**more: str) -> None: ...


@app.task(queue="other")
def counting(count: int) -> None: ...


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(app, clock=ManualClock(NOON)) as test:
        yield test


def test_jobs_are_told_in_the_order_in_which_they_were_made(test: MemoryApp) -> None:
    welcome.options(lane="acme").enqueue_sync(1)
    welcome.options(delay=60).enqueue_sync(2)
    goodbye.enqueue_sync(["ada"])
    welcome.options(lane="bolt").enqueue_sync(3, loud=True)
    found = test.enqueued(welcome)
    assert [job.arguments for job in found] == [{"user_id": 1}, {"user_id": 2}, {"user_id": 3, "loud": True}]
    assert [job.lane for job in found] == ["acme", None, "bolt"]
    assert [job.at_ms for job in found] == [None, (NOON.timestamp() + 60) * 1000, None]
    assert [job.task for job in test.enqueued()] == ["welcome", "welcome", "goodbye", "welcome"]
    assert [job.task for job in test.enqueued(queue="other")] == []


def test_all_of_a_large_queue_are_found(test: MemoryApp) -> None:
    welcome.enqueue_many_sync([(number,) for number in range(2500)])
    assert [job.arguments["user_id"] for job in test.enqueued(welcome)] == list(range(2500))


class TestAssertEnqueued:
    def test_arguments_are_compared_as_values_however_they_are_given(self, test: MemoryApp) -> None:
        welcome.enqueue_sync(1, loud=True)
        assert len(test.assert_enqueued(welcome, 1, loud=True)) == 1
        test.assert_enqueued(welcome, user_id=1, loud=True)
        test.assert_enqueued(welcome)
        test.assert_enqueued(welcome, 1)
        for user_id, loud in ((1, False), (2, True)):
            test.assert_not_enqueued(welcome, user_id, loud=loud)
        test.assert_not_enqueued(goodbye)

    def test_an_argument_that_a_job_was_left_without_is_its_default(self, test: MemoryApp) -> None:
        welcome.enqueue_sync(1)
        test.assert_enqueued(welcome, 1, loud=False)
        test.assert_not_enqueued(welcome, 1, loud=True)

    def test_options_are_compared_as_far_as_they_are_given(self, test: MemoryApp) -> None:
        id_of = (
            welcome.options(lane="acme", delay=60, max_attempts=4, timeout=5, headers={"a": "b"}).enqueue_sync(1).job_id
        )
        test.assert_enqueued(
            welcome.options(lane="acme", delay=60, max_attempts=4, timeout=5, headers={"a": "b"}, job_id=id_of), 1
        )
        test.assert_enqueued(welcome.options(at=NOON + timedelta(seconds=60), expires_in=None))
        wrongs: tuple[dict[str, Any], ...] = (
            {"lane": None},
            {"lane": "bolt"},
            {"delay": 0},
            {"delay": 59},
            {"max_attempts": 5},
            {"timeout": 6},
            {"headers": {}},
            {"at": NOON},
            {"expires_in": 60},
            {"job": "JOB0SVsEr2G3Qf"},
        )
        for wrong in wrongs:
            test.assert_not_enqueued(welcome, 1, **wrong)

    def test_a_delay_counts_from_when_the_job_was_made_and_from_now(self, test: MemoryApp) -> None:
        welcome.options(delay=60).enqueue_sync(1)
        test.clock.advance(20)
        test.assert_enqueued(welcome.options(delay=60))
        test.assert_enqueued(welcome.options(delay=40))
        test.assert_not_enqueued(welcome.options(delay=50))

    def test_a_count_is_exact(self, test: MemoryApp) -> None:
        welcome.enqueue_many_sync([(1,), (1,), (2,)])
        test.assert_enqueued(welcome, 1, count=2)
        test.assert_enqueued(welcome, count=3)
        with pytest.raises(AssertionError, match="3 jobs of welcome with user_id=1 should be enqueued, and 2 are"):
            test.assert_enqueued(welcome, 1, count=3)

    def test_the_message_says_what_is_enqueued_instead(self, test: MemoryApp) -> None:
        welcome.options(lane="acme").enqueue_sync(41)
        goodbye.options(delay=60).enqueue_sync(["ada"])
        test.app.jobs_sync("mail").enqueue(b"???")
        with pytest.raises(AssertionError) as caught:
            test.assert_enqueued(welcome.options(lane="acme"), 42)
        first, *instead = str(caught.value).splitlines()
        assert first == (
            "at least one job of welcome with user_id=42, lane='acme' should be enqueued, and none is."
            " The queue mail holds:"
        )
        assert instead[:2] == [
            "  welcome(user_id=41) in the lane acme",
            "  goodbye(names=['ada']), due 60 s after it was made",
        ]
        assert instead[2].startswith("  a payload that cannot be read (")

    def test_it_says_so_when_nothing_is_and_shows_no_more_than_a_few(self, test: MemoryApp) -> None:
        with pytest.raises(AssertionError, match=r"holds:\n  nothing \(jobs that have run are enqueued no more\)"):
            test.assert_enqueued(goodbye)
        welcome.enqueue_many_sync([(number,) for number in range(30)])
        with pytest.raises(AssertionError, match=r"\n  welcome\(user_id=19\)\n  and 10 more$"):
            test.assert_enqueued(goodbye)

    def test_what_the_task_does_not_take_is_refused(self, test: MemoryApp) -> None:
        with pytest.raises(InvalidArgumentsError, match="user_id"):
            test.assert_enqueued(welcome, "one")  # type: ignore[misc]  # what is refused
        with pytest.raises(InvalidArgumentsError, match="colour"):
            test.assert_enqueued(welcome, 1, colour="red")  # type: ignore[call-arg]  # what is refused
        with pytest.raises(InvalidOptionError, match="delay"):
            test.assert_enqueued(welcome.options(delay=-1))

    def test_a_task_of_many_names_and_one_that_counts(self, test: MemoryApp) -> None:
        many.options(lane="fast").enqueue_sync(colour="red")
        test.assert_enqueued(many.options(lane="fast"), colour="red")
        test.assert_not_enqueued(many.options(lane="fast"), colour="blue")
        counting.enqueue_sync(count=3)
        assert len(test.assert_enqueued(counting, count=3)) == 1
        with pytest.raises(InvalidOptionError, match="count"):
            test.assert_not_enqueued(welcome, count=2)

    def test_a_parameter_with_an_options_name_is_the_tasks_own(self, test: MemoryApp) -> None:
        odd.enqueue_sync("fast", NOON)
        test.assert_enqueued(odd.options(lane="fast", delay=NOON))
        test.assert_not_enqueued(odd.options(lane="slow", delay=NOON))

    def test_what_runs_or_has_run_is_enqueued_no_more(self, test: MemoryApp) -> None:
        welcome.enqueue_sync(1)
        test.drain_sync()
        test.assert_not_enqueued(welcome)
