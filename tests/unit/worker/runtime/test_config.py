"""Texts of the command line, and lines of the log and of the report."""

import io
import json
import logging

import pytest

from echomq.errors import InvalidNameError, InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.worker import JobLogFilter, ShutdownReport, WorkerStats
from echomq.worker.runtime.config import RuntimeConfig, parse_queues, parse_size
from echomq.worker.runtime.exit import ExitReport, format_exit_report
from echomq.worker.runtime.log_config import JsonLogFormatter, TextLogFormatter

JOB = JobId.parse("JOB0SVs1BVmH5s")


def test_queues_have_a_weight_or_one() -> None:
    assert parse_queues("critical:6, default:3,low") == {"critical": 6, "default": 3, "low": 1}


@pytest.mark.parametrize("text", ["a:", "a:x", "a:-1", "a:1.5", "a,a", "a:0", "a:1001", "a:99999", "a:²"])
def test_queues_that_cannot_be_are_refused(text: str) -> None:
    with pytest.raises(InvalidOptionError):
        parse_queues(text)


@pytest.mark.parametrize("text", ["a b", "a:6 b:3", "a, b c"])
def test_queues_without_commas_are_refused_with_one_that_has_them(text: str) -> None:
    with pytest.raises(InvalidOptionError, match="names with commas between them, as in critical:6,default:3,low"):
        parse_queues(text)


@pytest.mark.parametrize("text", ["", ",", "a,,b", ":3"])
def test_a_name_that_cannot_be_is_refused(text: str) -> None:
    with pytest.raises(InvalidNameError):
        parse_queues(text)


def test_sizes() -> None:
    assert [parse_size("m", text) for text in ("1", "2K", "512M", "1g", "1.5"[:1] + "GiB", "3TB")] == [
        1,
        2048,
        512 * 1024**2,
        1024**3,
        1024**3,
        3 * 1024**4,
    ]
    for text in ("", "0", "-1", "M", "1.5G", "1Q"):
        with pytest.raises(InvalidOptionError):
            parse_size("m", text)


def test_a_plan_checks_itself() -> None:
    with pytest.raises(InvalidOptionError):
        RuntimeConfig(app="x:y", processes=0)


def test_a_worker_of_many_queues_asks_for_each_more_seldom_before_it_is_taken_for_dead() -> None:
    assert [RuntimeConfig(app="x:y").stall_ms(queues) for queues in (1, 6, 7, 100)] == [30_000, 30_000, 35_000, 500_000]


def logged(formatter: logging.Formatter, message: str, *args: object, **extra: object) -> str:
    out = io.StringIO()
    handler = logging.StreamHandler(out)
    handler.setFormatter(formatter)
    handler.addFilter(JobLogFilter())
    logger = logging.Logger("shop")
    logger.addHandler(handler)
    logger.warning(message, *args, extra=extra)
    return out.getvalue().removesuffix("\n")


def test_a_record_outside_of_jobs_names_none() -> None:
    assert logged(TextLogFormatter(), "hello %s", "you").endswith(" WARNING shop hello you")
    assert set(json.loads(logged(JsonLogFormatter(), "hello"))) == {"at", "level", "logger", "message", "process"}


def test_what_is_extra_stays_and_whatever_it_is_the_line_is_one_json_object() -> None:
    class Rude:
        def __str__(self) -> str:
            raise RuntimeError("no")

    line = logged(
        JsonLogFormatter(), "a\nb \udcff", job="mine", size=2**70, ratio=float("nan"), rude=Rude(), long="x" * 20_000
    )
    assert "\n" not in line
    found = json.loads(line)
    assert found["message"] == "a\nb \\udcff"
    assert found["job"] == "mine"
    assert found["size"] == str(2**70)
    assert found["rude"] == "<Rude that cannot be shown>"
    assert len(found["long"]) == 10_000


def test_a_report_names_all_jobs_and_reports_add_up() -> None:
    one = ExitReport.of("told to", ShutdownReport(completed=(JOB,)), WorkerStats(completed=3))
    both = one + ExitReport.of("told to", ShutdownReport(abandoned=(JOB,)), WorkerStats(completed=4, dead=1))

    total = "stopped (told to): 7 completed, 0 failed and to run again, 1 dead"
    assert format_exit_report(both, is_json=False) == [
        f"{total}; of the jobs that ran then: 1 finished, 0 failed, 0 handed back, 1 abandoned, 0 lost",
        f"  finished: {JOB}",
        f"  abandoned: {JOB}",
    ]
    (line,) = format_exit_report(both, is_json=True)
    said = json.loads(line)
    assert (said["stopped"], said["jobs"]["finished"], said["counts"]["completed"]) == ("told to", [str(JOB)], 7)
    assert one.is_complete
    assert not both.is_complete
