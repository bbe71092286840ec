"""The kinds of data that finished jobs leave on the server, which workers keep within a memory budget.

When such data exceeds the budget, workers drop the oldest *records*, such as results or entries of the history. A
queue's *retention policy* can protect its failures and results from that.
"""

from typing import Final, Literal, NamedTuple, get_args

from msgspec import Struct

RetainedKind = Literal["history", "charts", "workflows", "output", "results", "dead"]

RETAINED_KINDS: Final[tuple[RetainedKind, ...]] = get_args(RetainedKind)
"""From the least valuable to the most."""

FailureSource = Literal["dead", "workflows"]


class QueueMemory(Struct, frozen=True):
    """An estimate of the server's memory that a queue's finished work takes.

    Attributes:
        sizes: Bytes by kind: `history`, `charts`, `workflows`, `output`, `results` and `dead`. Failed workflows count
            as `dead`.
        results: The bytes of results by task. Each worker reports them in portions of about 128 KiB.
        budget: The bytes that the finished work of all queues on this queue's server may take. None until the server's
            total memory use reaches a third of that budget.
        dropped: How many records of each kind have been dropped to free memory.
        failed_ms: How long the queue's stored retention policy keeps failures. None if it sets no period.
        keeps_results: Whether that policy keeps results for their whole `result_ttl`.
    """

    sizes: dict[RetainedKind, int]
    results: dict[str, int]
    budget: int | None
    dropped: dict[RetainedKind, int]
    failed_ms: int | Literal["forever"] | None = None
    keeps_results: bool = False


class Dropped(Struct, frozen=True):
    """`count` records were deleted.

    `skip` is the number of old records that are still needed. Pass it to the next call, which then starts after them.
    `ids` names up to 100 jobs or workflows of the deleted records, and `task` is set if they were results.
    """

    count: int
    skip: int
    ids: tuple[str, ...] = ()
    task: str = ""


class HistoryLimits(NamedTuple):
    """The limits of a queue's history of completed jobs."""

    max_jobs: int = 10_000
    max_bytes: int = 8 * 1024 * 1024
    max_age_ms: int = 7 * 86_400_000


class RetentionPolicy(Struct, frozen=True):
    """The retention settings that are stored with a queue. See `RetentionOptions`. None selects the default."""

    failed_ms: int | Literal["forever"] | None = None
    budget_bytes: int | None = None
    history: HistoryLimits | None = None
    keeps_results: bool = False

    def encode(self) -> list[bytes]:
        """Return the stored values, which are empty for a default."""
        values = self.failed_ms, self.budget_bytes, " ".join(map(str, self.history or ())), int(self.keeps_results)
        return [str(value or "").encode() for value in values]

    def keeps(self, kind: RetainedKind) -> bool:
        """Return whether records of a kind must not be dropped to free memory."""
        return (kind == "dead" and self.failed_ms is not None) or (kind == "results" and self.keeps_results)


class Failure(Struct, frozen=True, order=True):
    """A dead job or a failed workflow that may be dropped. Instances sort in the order of failure."""

    failed_at_ms: int
    source: FailureSource
    id: bytes


class FailurePage(Struct, frozen=True):
    """Some of a queue's failures. Pass `after` to the next call unless it is empty."""

    failures: tuple[Failure, ...]
    after: bytes
    bound_ms: int
    """Nothing on a later page failed before this time."""


class DroppedFailures(Struct, frozen=True):
    """How many candidates were examined, the payloads of the dropped jobs by id, and the names of the workflows."""

    examined: int
    jobs: dict[str, bytes]
    workflows: dict[str, str]
