"""`echomq schedule …` over a queue in memory, and the words it is told timings by."""

import re
from collections.abc import Callable

import msgspec
import pytest

from echomq.cli.commands import schedule
from echomq.cli.exit_codes import ExitCode
from echomq.cli.output import View
from echomq.cli.timing import instant_ms, span_ms, timing_of, timing_text
from echomq.errors import InvalidOptionError
from echomq.protocol.records import NewSchedule
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfirePolicy
from echomq.testing.model.store.keyspace import START_MS
from tests.unit.cli.helpers import Keys, Lossy, Memory, Said

HOUR = 3_600_000
BERLIN = Cron("30 2 * * *", "Europe/Berlin")


@pytest.fixture
def memory() -> Memory:
    """Two schedules at the turn of the year 2026: hourly, whose first run is an hour away, and nightly in Berlin."""
    memory = Memory()
    memory.body.keyspace.now_ms = START_MS
    schedules = memory.schedules()
    schedules.register("hourly", Every(HOUR, 0), b'{"task": "digest"}')
    schedules.register(
        "nightly", BERLIN, b"raw", lane="acme", misfire=MisfirePolicy.skip(grace_ms=90_000), overlaps=False
    )
    return memory


def asking(memory: Memory) -> Keys:
    return Keys(memory=memory)


def runs_of(said: Said) -> list[dict[str, object]]:
    found = said.data["runs"]
    assert isinstance(found, list)
    return found


def test_list_shows_each_with_its_timing_and_next_run(memory: Memory) -> None:
    memory.schedules().pause("nightly")
    said, data = Said(), Said(is_json=True)

    assert schedule.list_schedules(memory.schedules(), asking(memory), said.view, most=10) == ExitCode.OK
    assert schedule.list_schedules(memory.schedules(), asking(memory), data.view, most=10) == ExitCode.OK

    assert said.lines[1][:6] == ["hourly", "every", "1h", "2026-01-01T01:00:00.000Z", "waits", "digest"]
    assert said.lines[2][:8] == ["nightly", *BERLIN.expression.split(), "Europe/Berlin", "paused"]
    hourly, nightly = msgspec.convert(data.data["schedules"], list[dict[str, object]])
    assert hourly["next_runs"] == [f"2026-01-01T0{hour}:00:00.000Z" for hour in range(1, 6)]
    assert (nightly["next_at"], nightly["next_runs"], nightly["lane"], nightly["task"]) == (None, [], "acme", None)
    assert data.data["is_complete"] is True


def test_list_tells_what_the_code_declares_no_more(memory: Memory) -> None:
    def declare(*names: str, source: str) -> None:
        new = [NewSchedule(name=name, trigger=Every(HOUR, 0), payload=b"", source=source) for name in names]
        memory.schedules().register_many(new)

    declare("stays", "goes", source="myapp.tasks")
    declare("other", source="another.app")
    memory.body.keyspace.advance(HOUR // 2)
    declare("stays", source="myapp.tasks")
    said, data = Said(), Said(is_json=True)
    for one in (said, data):
        assert schedule.list_schedules(memory.schedules(), asking(memory), one.view, most=10) == ExitCode.OK
    rows = msgspec.convert(data.data["schedules"], list[dict[str, object]])
    told = {row["schedule"]: (row["declared_by"], row["is_gone_from_code"]) for row in rows}
    assert told == {
        "hourly": (None, False),
        "nightly": (None, False),
        "stays": ("myapp.tasks", False),
        "goes": ("myapp.tasks", True),
        "other": ("another.app", False),
    }
    assert next(line for line in said.out.getvalue().splitlines() if "(no more)" in line).startswith("goes ")
    assert "declares them no more: goes; they go on until `echomq schedule remove mail NAME`" in said.talk


def test_list_stops_at_the_limit_and_says_so(memory: Memory) -> None:
    said = Said(is_json=True)
    assert schedule.list_schedules(memory.schedules(), asking(memory), said.view, most=1) == ExitCode.OK
    assert said.data["is_complete"] is False
    assert "there are more; these are 1 (--limit)" in said.talk


def test_a_queue_without_any_is_told_so_and_that_it_may_be_another() -> None:
    said, memory = Said(), Memory()
    assert schedule.list_schedules(memory.schedules(), asking(memory), said.view, most=1) == ExitCode.OK
    assert "mail has no schedules on valkey://here:6379/0" in said.talk
    assert "there is nothing in mail" in said.talk


def test_show_tells_all_that_is_declared(memory: Memory) -> None:
    said = Said(is_json=True)
    assert schedule.show(memory.schedules(), asking(memory), said.view, "nightly") == ExitCode.OK
    assert said.data["payload"] == "raw"
    assert said.data["missed"] == "the last one runs if it is no older than 1m30s"
    assert said.data["overlap"] == "a tick gets no job while that of the last one waits or runs"
    assert str(said.data["left_out_by_the_clock"]).startswith("as Debian's cron")


def test_what_is_due_is_told_as_due(memory: Memory) -> None:
    memory.body.keyspace.advance(2 * HOUR)
    said = Said(is_json=True)
    assert schedule.show(memory.schedules(), asking(memory), said.view, "hourly") == ExitCode.OK
    assert said.data["state"] == "due"


def test_list_asks_for_a_worker_where_something_is_due_for_long(memory: Memory) -> None:
    memory.body.keyspace.advance(HOUR + 50_000)
    soon, late = Said(), Said()
    schedule.list_schedules(memory.schedules(), asking(memory), soon.view, most=10)
    memory.body.keyspace.advance(20_000)
    schedule.list_schedules(memory.schedules(), asking(memory), late.view, most=10)
    assert "due for more than a minute" not in soon.talk
    assert "due for more than a minute: hourly; does a worker serve mail?" in late.talk


def test_next_shows_what_the_clock_of_berlin_does_to_a_run_in_spring(memory: Memory) -> None:
    said, data = Said(), Said(is_json=True)
    after_ms = instant_ms("after", "2026-03-28")
    for one in (said, data):
        assert (
            schedule.next_runs(memory.schedules(), asking(memory), one.view, "nightly", count=3, after_ms=after_ms)
            == ExitCode.OK
        )
    assert [(run["at"], run["local"], run["clock"]) for run in runs_of(data)] == [
        ("2026-03-28T01:30:00.000Z", "Sat 2026-03-28 02:30:00 CET", ""),
        ("2026-03-29T01:00:00.000Z", "Sun 2026-03-29 03:00:00 CEST", "set forward on 2026-03-29, from 02:00 to 03:00"),
        ("2026-03-30T00:30:00.000Z", "Mon 2026-03-30 02:30:00 CEST", ""),
    ]
    assert "left out by the clock: as Debian's cron: times of day run right after the jump" in said.talk


def test_next_shows_what_the_clock_of_berlin_does_to_a_run_in_autumn(memory: Memory) -> None:
    memory.schedules().register("both", Cron("30 2 * * *", "Europe/Berlin", dst_fold=DstFoldPolicy.BOTH), b"")
    after_ms = instant_ms("after", "2026-10-24T12:00+02:00")
    shown = {}
    for name in ("nightly", "both"):
        said = Said(is_json=True)
        schedule.next_runs(memory.schedules(), asking(memory), said.view, name, count=2, after_ms=after_ms)
        shown[name] = [(run["local"], run["clock"]) for run in runs_of(said)]
    back = "set back on 2026-10-25, from 03:00 to 02:00"
    assert shown["nightly"] == [("Sun 2026-10-25 02:30:00 CEST", ""), ("Mon 2026-10-26 02:30:00 CET", back)]
    assert shown["both"] == [("Sun 2026-10-25 02:30:00 CEST", ""), ("Sun 2026-10-25 02:30:00 CET", back)]


def test_next_of_a_period_counts_from_its_next_run_and_of_a_paused_one_says_why_not(memory: Memory) -> None:
    said = Said(is_json=True)
    schedule.next_runs(memory.schedules(), asking(memory), said.view, "hourly", count=2, after_ms=None)
    assert [run["at_ms"] for run in runs_of(said)] == [START_MS + HOUR, START_MS + 2 * HOUR]
    memory.schedules().pause("hourly")
    paused = Said()
    assert schedule.next_runs(memory.schedules(), asking(memory), paused.view, "hourly", count=2, after_ms=None) == 0
    assert "hourly has no next run: it is paused" in paused.talk


def test_add_pause_resume_run_and_remove(memory: Memory) -> None:
    schedules, said = memory.schedules(), Said(answer=True, is_json=True)
    new = NewSchedule(name="new", trigger=Every(HOUR, 0), payload=b"x")
    assert schedule.add(schedules, said.view, new) == ExitCode.OK
    assert (said.data["answer"], said.data["next_at"]) == ("created", "2026-01-01T01:00:00.000Z")
    assert schedule.pause(schedules, asking(memory), Said().view, "new") == ExitCode.OK
    told = Said()
    assert schedule.add(schedules, told.view, new) == ExitCode.OK
    assert "`echomq schedule resume mail new` ends that" in told.talk
    resumed = Said(is_json=True)
    assert schedule.resume(schedules, asking(memory), resumed.view, "new") == ExitCode.OK
    assert resumed.data["next_at"] == "2026-01-01T01:00:00.000Z"
    ran, again = Said(is_json=True), Said(is_json=True)
    assert schedule.run(schedules, memory.jobs(), asking(memory), ran.view, "new", job=None) == ExitCode.OK
    assert ran.data["answer"] == "enqueued"
    assert (
        schedule.run(schedules, memory.jobs(), asking(memory), again.view, "new", job=str(ran.data["job"]))
        == ExitCode.OK
    )
    assert again.data["answer"] == "duplicate"
    removed = Said(answer=True)
    assert schedule.remove(schedules, asking(memory), removed.view, "new", yes=False) == ExitCode.OK
    assert removed.questions == ["Delete the schedule new of mail?"]
    assert [one.name for one in schedules.list_all()] == ["hourly", "nightly"]


def test_a_run_whose_answer_was_lost_tells_the_id_that_adds_its_job_once() -> None:
    memory, said, again = Lossy("run_schedule"), Said(), Said(is_json=True)
    memory.schedules().register("hourly", Every(HOUR, 0), b"x")
    assert (
        schedule.run(memory.schedules(), memory.jobs(), asking(memory), said.view, "hourly", job=None)
        == ExitCode.FAILED
    )
    told = re.search(r"so it may or may not have happened: repeat the command with `--id (JOB\w{11})`", said.talk)
    assert told is not None
    memory.losing = ()
    assert (
        schedule.run(memory.schedules(), memory.jobs(), asking(memory), again.view, "hourly", job=told[1])
        == ExitCode.OK
    )
    assert again.data["answer"] == "duplicate"
    assert said.out.getvalue() == ""


def test_remove_asks_and_does_nothing_without_a_yes(memory: Memory) -> None:
    assert (
        schedule.remove(memory.schedules(), asking(memory), Said().view, "hourly", yes=False) == ExitCode.NOT_CONFIRMED
    )
    assert len(list(memory.schedules().list_all())) == 2


def test_a_name_that_is_none_is_told_with_the_near_one(memory: Memory) -> None:
    schedules, client = memory.schedules(), asking(memory)
    verbs_of: list[Callable[[View], int]] = [
        lambda view: schedule.show(schedules, client, view, "nightyl"),
        lambda view: schedule.next_runs(schedules, client, view, "nightyl", count=1, after_ms=None),
        lambda view: schedule.pause(schedules, client, view, "nightyl"),
        lambda view: schedule.resume(schedules, client, view, "nightyl"),
        lambda view: schedule.run(schedules, memory.jobs(), client, view, "nightyl", job=None),
        lambda view: schedule.remove(schedules, client, view, "nightyl", yes=True),
    ]
    for verb in verbs_of:
        said = Said()
        assert verb(said.view) == ExitCode.PRECONDITION_FAILED
        assert "mail has no schedule nightyl on valkey://here:6379/0; did you mean nightly?" in said.talk


# --- words ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "ms"),
    [("30s", 30_000), ("5m", 300_000), ("1h30m", 5_400_000), ("2d", 172_800_000), ("250ms", 250), ("1S", 1000)],
)
def test_a_length_of_time_is_read_and_shown(text: str, ms: int) -> None:
    assert span_ms("every", text) == ms
    assert timing_text(Every(ms)) == f"every {text.lower()}"


@pytest.mark.parametrize("text", ["", "5", "m", "5m3h", "-5m", "1.5h", "5 m", "5μ"])
def test_what_is_no_length_of_time_is_refused(text: str) -> None:
    with pytest.raises(InvalidOptionError, match="length of time"):
        span_ms("every", text)


@pytest.mark.parametrize("text", ["soon", "2026-13-01", ""])
def test_what_is_no_date_is_refused(text: str) -> None:
    with pytest.raises(InvalidOptionError, match="date and time"):
        instant_ms("after", text)


def test_a_timing_is_a_period_or_a_cron_text() -> None:
    assert timing_of("5m", None, "UTC", DstGapPolicy.CRON, DstFoldPolicy.CRON) == Every(300_000)
    assert timing_of(None, "@daily", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH) == Cron(
        "0 0 * * *", "Europe/Berlin", DstGapPolicy.SKIP, DstFoldPolicy.BOTH
    )
    for every, cron in ((None, None), ("5m", "@daily")):
        with pytest.raises(InvalidOptionError, match="either --every or --cron"):
            timing_of(every, cron, "UTC", DstGapPolicy.CRON, DstFoldPolicy.CRON)


def test_what_a_job_gets_is_an_envelope_or_the_payload_itself() -> None:
    assert msgspec.json.decode(schedule._payload("digest", '{"user": 7}', None)) == {
        "task": "digest",
        "args": {"user": 7},
    }
    assert msgspec.json.decode(schedule._payload("digest", None, None)) == {"task": "digest", "args": {}}
    assert schedule._payload(None, None, "raw") == b"raw"
    assert schedule._payload(None, None, None) == b""
    for wrong in (("digest", "[7]", None), ("digest", "x", None), (None, "{}", None), ("digest", None, "raw")):
        with pytest.raises(InvalidOptionError):
            schedule._payload(*wrong)
    with pytest.raises(InvalidOptionError, match="task"):
        schedule._payload("", None, None)
