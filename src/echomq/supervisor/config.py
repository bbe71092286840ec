"""The settings of `echomq worker`, and parsers for their command-line syntax.

The command builds a `RuntimeConfig` from its flags, and passes it as JSON to the supervisor and each worker process.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from echomq._utils.parsing import parse_count, parse_duration_ms, parse_list
from echomq._utils.platforms import IS_WINDOWS, describe_unsupported
from echomq._utils.validation import check_number, to_ms
from echomq.engine.worker.options import WorkerOptions, check_weights
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol.keys import check_queue

LEVELS: Final = ("debug", "info", "warning", "error", "critical")

_MAX_PROCESSES: Final = 256
_MIN_STALL_MS: Final = 5_000
# An idle worker fetches only once per poll interval, so the liveness check must tolerate a longer gap than that.
_MIN_STALL_POLL_INTERVALS: Final = 2.5
_CLEANUP_MARGIN_S: Final = 5.0  # For the final acknowledgements, lifespans and exit hooks.
# Gives a process that forces its own exit the time to send its report before the supervisor kills it.
_KILL_MARGIN_S: Final = 1.0
_RELEASE_MARGIN_S: Final = 1.5  # For the supervisor to release the jobs of a killed process.


class LogFormat(StrEnum):
    """The log format. `NONE` leaves the logging configuration to the application."""

    TEXT = "text"
    JSON = "json"
    NONE = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeConfig:
    """The settings of `echomq worker`. The fields correspond to its flags.

    `preload` is None without either flag. Task processes are then forks of the application if that is safe.
    `variables` has the environment variable of each flag that was not passed, with the value that the command saw.
    The worker uses it to detect an application that sets such a variable too late, as with `load_dotenv()`.

    Raises:
        InvalidOptionError: A value is out of range.
    """

    app: str
    queues: Mapping[str, int] | None = None
    strict_priority: bool = False
    options: WorkerOptions = field(default_factory=WorkerOptions)
    processes: int = 1
    single_process: bool = False
    preload: bool | None = None
    burst: bool = False
    reload: bool = False
    max_jobs: int | None = None
    max_memory_bytes: int | None = None
    max_draining: int = 2
    drain_timeout: float = 900.0
    health_port: int | None = None
    health_host: str = "127.0.0.1"
    health_stall: float = 30.0
    metrics_port: int | None = None
    metrics_host: str = "127.0.0.1"
    log_format: LogFormat = LogFormat.TEXT
    log_level: str = "info"
    log_completed: bool = True
    variables: Mapping[str, str | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        check_number("--processes", self.processes, minimum=1, maximum=_MAX_PROCESSES)
        check_number("--max-draining", self.max_draining, maximum=_MAX_PROCESSES)
        to_ms("--drain-timeout", self.drain_timeout, minimum=1)
        to_ms("--health-stall", self.health_stall, minimum=_MIN_STALL_MS)
        for flag, port in (("--health-port", self.health_port), ("--metrics-port", self.metrics_port)):
            if port is not None:
                check_number(flag, port, maximum=65_535)
        if self.metrics_port and self.metrics_port == self.health_port:
            raise InvalidOptionError("--metrics-port", self.metrics_port, "different from --health-port")
        for flag, limit in (("--max-jobs", self.max_jobs), ("--max-memory", self.max_memory_bytes)):
            if limit is not None:
                check_number(flag, limit, minimum=1)
        supervised = {
            "--processes": self.processes > 1,
            "--preload": self.preload,
            "--reload": self.reload,
            "--max-memory": self.max_memory_bytes is not None,
            "--health-port": self.health_port is not None,
            "--metrics-port": self.metrics_port is not None,
        }
        if self.single_process and (flags := [flag for flag, is_set in supervised.items() if is_set]):
            if IS_WINDOWS:
                raise ValidationError(describe_unsupported("The supervisor", f"remove {' and '.join(flags)}"))
            raise ValidationError(f"--single-process has no supervisor, so remove {' and '.join(flags)}")

    @property
    def max_overlapping(self) -> int:
        """How many old processes may finish their jobs beside their replacement. With `--reload`, none may."""
        return 0 if self.reload else self.max_draining

    def exit_timeout(self, phase: ShutdownPhase) -> float:
        """Return the seconds from the start of a shutdown phase until a worker process forces its own exit.

        Without `--shutdown-timeout`, the graceful phase has no deadline, and this is infinite.
        """
        wait_ms = self.options.shutdown_timeout_ms if phase is ShutdownPhase.GRACEFUL else 0
        if wait_ms is None:
            return float("inf")
        return (wait_ms + self.options.cancel_timeout_ms) / 1000 + _CLEANUP_MARGIN_S

    def kill_timeout(self, phase: ShutdownPhase) -> float:
        """Return the seconds from the start of a shutdown phase until the supervisor kills the process."""
        return self.exit_timeout(phase) + _KILL_MARGIN_S

    def total_timeout(self, phase: ShutdownPhase) -> float:
        """Return the seconds from the start of a shutdown phase until the supervisor exits too."""
        return self.kill_timeout(phase) + _RELEASE_MARGIN_S

    def stall_ms(self, poll_scale: int) -> int:
        """Return how long a worker with free slots may go without fetching before it fails the liveness check.

        `poll_scale` is the factor by which a worker with several queues or shards lengthens its poll interval.
        """
        poll_ms = poll_scale * self.options.poll_interval_ms
        return round(max(self.health_stall * 1000, poll_ms * _MIN_STALL_POLL_INTERVALS))


def parse_shutdown_timeout(text: str) -> float | None:
    """Parse the value of `--shutdown-timeout`. Return None for `none`.

    Raises:
        InvalidOptionError: The value is neither a duration nor `none`.
    """
    try:
        return None if text.strip().lower() == "none" else parse_duration_ms("--shutdown-timeout", text) / 1000
    except InvalidOptionError as error:
        expected = f"{error.expected}, or `none` to wait until the jobs finish"
        raise InvalidOptionError(error.name, text, expected, hint=error.hint) from None


def parse_processes(text: str) -> int:
    """Parse the value of `--processes`. `auto` is one process.

    Raises:
        InvalidOptionError: The value is neither an integer nor `auto`.
    """
    if text.strip().lower() == "auto":
        return 1
    try:
        return int(text)
    except ValueError:
        raise InvalidOptionError("--processes", text, "an integer or auto") from None


def parse_queues(texts: Sequence[str]) -> dict[str, int]:
    """Parse the values of `--queues`, such as `critical:6,default:3,low`, into weights in input order.

    Raises:
        InvalidOptionError: A list is empty, or a weight is invalid.
        InvalidNameError: A queue name is invalid.
    """
    return check_weights(_parse_numbers_by_queue("--queues", texts, ":", default="1"))


def parse_queue_concurrency(texts: Sequence[str]) -> dict[str, int]:
    """Parse the values of `--queue-concurrency`, such as `bulk=2,reports=1`, or raise a `ValidationError`."""
    return _parse_numbers_by_queue("--queue-concurrency", texts, "=", default="")


def _parse_numbers_by_queue(option: str, texts: Sequence[str], separator: str, *, default: str) -> dict[str, int]:
    if grouped := re.search(rf"{separator}[0-9]+,000\b", " ".join(texts)):
        raise InvalidOptionError(option, grouped[0][1:], "a list whose numbers have no thousands separator")
    numbers: dict[str, int] = {}
    for item in parse_list(option, [separator.join(map(str.strip, text.split(separator))) for text in texts]):
        name, has_number, text = item.partition(separator)
        label = f"the number after {check_queue(name)}{separator} in {option}"
        number = check_number(label, parse_count(label, text if has_number else default))
        if numbers.setdefault(name, number) != number:
            raise InvalidOptionError(option, item, f"a list with one number for the queue {name}")
    return numbers
