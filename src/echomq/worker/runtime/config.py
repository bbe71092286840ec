"""What a worker process is told, as one frozen object, and how the texts of a command line become it."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.keys import check_queue
from echomq.worker import WorkerOptions
from echomq.worker.runtime.log_config import LogFormat
from echomq.worker.slots import check_weights

__all__ = ["RuntimeConfig", "parse_queues", "parse_size"]

_PROCESSES_MAX: Final = 256
_STALL_MS_MIN: Final = 5_000
"""For each queue: an idle worker of one asks every two seconds, one of more so much more seldom for each."""
_LAST_WORDS_S: Final = 15.0
"""What is granted after grace and cancelling. A process ends itself sooner, by its own deadline, if it can."""
_SIZE: Final = re.compile(r"(\d{1,12})\s*([KMGT]?)(?:i?B)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeConfig:
    """What a worker process is to do. Raises `InvalidOptionError` for what cannot be.

    `app` is where the application is: ``package.module:name``. `queues` are their weights by name; None: all that the
    application's tasks have. With `is_burst` it ends when there is nothing left to do; with
    `watches` it starts anew when its code has changed. `jobs_max`, `memory_max_bytes`:
    after so many jobs, and above so much memory, a process ends in order, to be replaced. `health_port` tells there
    over HTTP how it is; a worker that has room and does not ask for jobs in `stall_ms` is dead.
    """

    app: str
    queues: Mapping[str, int] | None = None
    strict: bool = False
    options: WorkerOptions = WorkerOptions()  # noqa: RUF009 - frozen
    processes: int = 1
    burst: bool = False
    reload: bool = False
    jobs_max: int | None = None
    max_memory_bytes: int | None = None
    health_port: int | None = None
    health_host: str = "127.0.0.1"
    health_stall_ms: int = 30_000
    log_format: LogFormat = LogFormat.TEXT
    log_level: str = "info"
    log_completed: bool = True

    def __post_init__(self) -> None:
        check_number("processes", self.processes, minimum=1, maximum=_PROCESSES_MAX)
        check_number("health_stall_ms", self.health_stall_ms, minimum=_STALL_MS_MIN)
        if self.health_port is not None:
            check_number("health_port", self.health_port, maximum=65_535)
        for name in ("jobs_max", "max_memory_bytes"):
            if getattr(self, name) is not None:
                check_number(name, getattr(self, name), minimum=1)

    @property
    def kill_timeout(self) -> float:
        """How long after it was told to stop a process may take before it is ended by force."""
        return self.options.shutdown_timeout_ms / 1000 + self.immediate_kill_timeout

    @property
    def immediate_kill_timeout(self) -> float:
        """How long it may take when it was told to stop at once."""
        return self.options.cancel_timeout_ms / 1000 + _LAST_WORDS_S

    def stall_ms(self, queues: int) -> int:
        """Return after how long without an ask a worker of so many queues, which has room, is dead."""
        return max(self.health_stall_ms, queues * _STALL_MS_MIN)


def parse_queues(text: str) -> dict[str, int]:
    """Return the weights of ``critical:6,default:3,low``: one where none is given, in the order given.

    Raises `InvalidOptionError` and `InvalidNameError`.
    """
    weights: dict[str, int] = {}
    for part in text.split(","):
        if len(part.split()) > 1:
            raise InvalidOptionError("queues", text, "names with commas between them, as in critical:6,default:3,low")
        name, colon, weight = part.strip().partition(":")
        if colon and not (weight.isascii() and weight.isdigit() and len(weight) <= 4):
            raise InvalidOptionError(
                "queues", part.strip(), "NAME or NAME:WEIGHT, where a weight is a whole number from 1 on"
            )
        if check_queue(name) in weights:
            raise InvalidOptionError("queues", text, f"each queue once, and {name} is named twice")
        weights[name] = int(weight) if colon else 1
    return check_weights(weights)


def parse_size(name: str, text: str) -> int:
    """Return the bytes that ``512M`` says; K, M, G and T are powers of 1024. Raises `InvalidOptionError`."""
    found = _SIZE.fullmatch(text.strip())
    size = int(found[1]) * 1024 ** " KMGT".index(found[2].upper() or " ") if found else 0
    if not size:
        raise InvalidOptionError(
            name, text, "a number of bytes from 1 on, or one with K, M, G or T behind it, such as 512M"
        )
    return size
