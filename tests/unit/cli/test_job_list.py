"""`echomq job list` over a queue in memory."""

from functools import partial

import pytest

from echomq.cli.commands.job import list_jobs
from echomq.cli.exit_codes import ExitCode
from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Taken
from tests.unit.cli.helpers import ABSENT, Keys, Memory, Said, added, claimed, killed


def test_list_pages_until_the_limit_and_says_that_there_is_more() -> None:
    jobs = Memory().jobs()
    ids = [str(answer.job_id) for answer in jobs.enqueue_many([b"x"] * 2300)]
    said = Said(is_json=True)

    assert list_jobs(jobs, Keys(), said.view, "pending", limit=2200, newest_first=None) == ExitCode.OK

    listed = said.rows("jobs")
    assert [row["job"] for row in listed] == ids[::-1][:2200]
    assert said.data["is_complete"] is False
    assert "there are more" in said.talk


def test_list_of_the_oldest_first() -> None:
    jobs = Memory().jobs()
    ids = [str(answer.job_id) for answer in jobs.enqueue_many([b"x"] * 3)]
    said = Said()

    list_jobs(jobs, Keys(), said.view, "waiting", limit=2, newest_first=False)

    assert [line[0] for line in said.lines] == ["JOB", *ids[:2]]


@pytest.mark.parametrize(
    ("word", "column"), [("schedule", "due_at"), ("scheduled", "due_at"), ("active", "lease_ends_at")]
)
def test_list_shows_the_instant_that_a_set_is_ordered_by(word: str, column: str) -> None:
    jobs = Memory().jobs()
    added(jobs)
    claimed(jobs)
    jobs.enqueue_in(b"later", delay_ms=1000)
    said = Said(is_json=True)

    list_jobs(jobs, Keys(), said.view, word, limit=10, newest_first=None)

    listed = said.rows("jobs")
    assert len(listed) == 1
    assert str(listed[0][column]).endswith("Z")


def test_a_mistyped_state_is_told_the_near_one() -> None:
    with pytest.raises(InvalidOptionError, match="did you mean pending"):
        list_jobs(Memory().jobs(), Keys(), Said().view, "peding", limit=1, newest_first=None)


def test_an_empty_list_says_so() -> None:
    said = Said()

    assert list_jobs(Memory().jobs(), Keys(), said.view, "dead", limit=1, newest_first=None) == ExitCode.OK
    assert said.out.getvalue() == ""
    assert said.talk == "echomq: no job of mail is in dead\nechomq: there is nothing in mail on valkey://here:6379/0\n"


def test_what_waits_in_lanes_follows_what_waits_in_none() -> None:
    memory = Memory()
    jobs = memory.jobs()
    ids = {lane: [str(jobs.enqueue(b"x", lane=lane).job_id) for _ in range(2)] for lane in ("zoo", None, "acme")}
    said, some = Said(is_json=True), Said(is_json=True)

    list_jobs(jobs, Keys(memory=memory), said.view, "pending", limit=6, newest_first=None)
    list_jobs(jobs, Keys(memory=memory), some.view, "pending", limit=3, newest_first=False)

    assert [row["job"] for row in said.rows("jobs")] == [*ids[None][::-1], *ids["acme"][::-1], *ids["zoo"][::-1]]
    assert [row["lane"] for row in said.rows("jobs")] == [None, None, "acme", "acme", "zoo", "zoo"]
    assert (said.data["is_complete"], said.talk) == (True, "")
    assert [row["job"] for row in some.rows("jobs")] == [*ids[None], ids["acme"][0]]
    assert some.data["is_complete"] is False
    assert some.talk == (
        "echomq: there are more; these are 3 (--limit)\n"
        "echomq: what waits in lanes is listed last: 2 lanes have jobs (`echomq lane list`)\n"
    )


def test_many_and_deep_lanes_are_listed_whole_in_few_round_trips() -> None:
    memory = Memory()
    jobs = memory.jobs()
    deep = [str(answer.job_id) for answer in jobs.enqueue_many([b"x"] * 1500, lane="a")]
    wide = [str(jobs.enqueue(b"x", lane=f"b{number:03}").job_id) for number in range(150)]
    memory.lanes().pause("c")
    server, said = Keys(memory=memory), Said(is_json=True)

    list_jobs(jobs, server, said.view, "pending", limit=9999, newest_first=False)

    assert [row["job"] for row in said.rows("jobs")] == deep + wide
    assert said.data["is_complete"] is True
    assert server.trips <= 6


def test_a_dead_job_is_listed_with_what_it_was_and_why_it_died() -> None:
    memory = Memory()
    jobs = memory.jobs()
    killed(jobs, "ValueError: no such host\n  File x", b'{"task": "charge", "args": {}}')
    killed(jobs, "boom", b"no envelope")
    said, data = Said(), Said(is_json=True)

    for each in (said, data):
        list_jobs(jobs, Keys(memory=memory), each.view, "dead", limit=9, newest_first=False)

    first, second = data.rows("jobs")
    assert (first["task"], first["attempts"], first["error"]) == ("charge", 1, "ValueError: no such host\n  File x")
    assert str(first["died_at"]).endswith("Z")
    assert (second["task"], second["attempts"], second["error"]) == (None, 1, "boom")
    head, line, _ = said.out.getvalue().splitlines()
    assert head.split() == ["JOB", "TASK", "LANE", "CREATED", "AT", "DIED", "AT", "ATTEMPTS", "ERROR"]
    assert line.endswith("  1         ValueError: no such host")


def test_a_list_of_one_lane_has_its_waiting_jobs_newest_first() -> None:
    memory = Memory()
    jobs = memory.jobs()
    ids = [str(answer.job_id) for answer in jobs.enqueue_many([b"x"] * 3, lane="acme")]
    jobs.enqueue(b"y", lane="zoo")
    jobs.enqueue(b"z")
    said, oldest = Said(is_json=True), Said(is_json=True)

    for each, limit, newest_first in ((said, 9, None), (oldest, 2, False)):
        done = list_jobs(
            jobs, Keys(memory=memory), each.view, "pending", limit=limit, newest_first=newest_first, lane="acme"
        )
        assert done == ExitCode.OK

    assert [row["job"] for row in said.rows("jobs")] == ids[::-1]
    assert (said.data["state"], said.data["lane"], said.data["is_complete"], said.talk) == ("pending", "acme", True, "")
    assert [row["job"] for row in oldest.rows("jobs")] == ids[:2]
    assert oldest.data["is_complete"] is False


def test_an_empty_list_of_a_lane_says_whether_anything_is_known_of_it() -> None:
    memory = Memory()
    memory.jobs().enqueue(b"x", lane="acme")
    memory.lanes().pause("zoo")
    for lane, told in (
        ("zoo", "echomq: no job of mail waits in lane zoo\n"),
        ("acem", "echomq: no job of mail waits or runs in lane acem; did you mean acme?\n"),
    ):
        said = Said()
        list_jobs(memory.jobs(), Keys(memory=memory), said.view, "pending", limit=9, newest_first=None, lane=lane)
        assert (said.talk, said.out.getvalue()) == (told, "")


@pytest.mark.parametrize("word", ["dead", "active", "scheduled"])
def test_a_lane_goes_with_what_waits_only(word: str) -> None:
    with pytest.raises(InvalidOptionError, match="pending only"):
        list_jobs(Memory().jobs(), Keys(), Said().view, word, limit=1, newest_first=None, lane="acme")


def test_a_lane_of_the_environment_is_named_by_its_variable() -> None:
    asked = partial(list_jobs, Memory().jobs(), Keys(), limit=1, newest_first=None, lane="acme")
    with pytest.raises(
        ValidationError, match=r"^ECHOMQ_LANE names the lane acme, .* take ECHOMQ_LANE out of the environment"
    ):
        asked(Said().view, "dead", lane_from="ECHOMQ_LANE")
    assert asked(Said().view, "pending", lane_from="ECHOMQ_LANE") == ExitCode.OK


def test_an_empty_list_of_a_mistyped_queue_names_the_near_one() -> None:
    said = Said()
    server = Keys([b"emq:{mail}:pending"])

    assert list_jobs(Memory().jobs("mial"), server, said.view, "dead", limit=1, newest_first=None) == ExitCode.OK
    assert said.talk.splitlines()[-1] == "echomq: there is nothing in mial on valkey://here:6379/0; did you mean mail?"


@pytest.mark.parametrize("word", ["completed", "failed"])
def test_what_no_set_holds_is_refused_with_the_reason(word: str) -> None:
    with pytest.raises(ValidationError, match="cannot be listed"):
        list_jobs(Memory().jobs(), Keys(), Said().view, word, limit=1, newest_first=None)


@pytest.mark.parametrize(
    ("word", "columns"),
    [
        ("scheduled", ["job", "task", "lane", "created_at", "due_at"]),
        ("active", ["job", "task", "lane", "created_at", "lease_ends_at"]),
        ("dead", ["job", "task", "lane", "created_at", "died_at", "attempts", "error"]),
    ],
)
def test_a_list_tells_the_lane_of_each_job_and_none_where_there_is_none(word: str, columns: list[str]) -> None:
    memory = Memory()
    jobs = memory.jobs()
    for lane in ("acme", None):
        later = jobs.enqueue_in(b"x", delay_ms=1000, lane=lane).job_id
        if word != "scheduled":
            jobs.promote_now(later)
            taken = jobs.take(lease_ms=1000, size=1)
            assert isinstance(taken, Taken)
            if word == "dead":
                jobs.retry(later, taken.jobs[0].token, delay_ms=0, max_attempts=1, error="boom")
    said = Said(is_json=True)

    assert list_jobs(jobs, Keys(memory=memory), said.view, word, limit=9, newest_first=None) == ExitCode.OK

    assert sorted(str(row["lane"]) for row in said.rows("jobs")) == ["None", "acme"]
    assert [list(row) for row in said.rows("jobs")] == [columns] * 2


def test_a_ghost_and_a_broken_row_are_listed_with_their_ids_alone() -> None:
    memory = Memory()
    jobs = memory.jobs()
    job = JobId.parse(killed(jobs))
    memory.body.keyspace.zset(jobs.keys.dead).add(ABSENT.encode(), 0)
    memory.body.keyspace.delete(jobs.keys.job(job))
    memory.body.keyspace.string(jobs.keys.job(job)).set(b"no row")
    said = Said(is_json=True)

    assert list_jobs(jobs, Keys(memory=memory), said.view, "dead", limit=9, newest_first=None) == ExitCode.OK
    assert {row["job"]: (row["task"], row["attempts"], row["error"]) for row in said.rows("jobs")} == {
        str(job): (None, None, None),
        ABSENT: (None, None, None),
    }
