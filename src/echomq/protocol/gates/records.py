"""Records for gates."""

from enum import StrEnum
from typing import Final

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.limits.records import RateLimit

MAX_GATE_CONCURRENCY: Final = 1_000
"""The highest concurrency limit of a gate, all of whose holders are validated in one call."""


class GateMode(StrEnum):
    """Which of its jobs a gate may admit."""

    ANY = ""
    PAUSED = "paused"
    BLOCK = "block"
    """Only the first of its line, in which a dead job keeps its place."""
    SKIP = "skip"
    """Only the first of its line that is not dead."""


class GateRule(Struct, frozen=True):
    """What a gate enforces. None means no limit."""

    concurrency: int | None = None
    rate: RateLimit | None = None
    mode: GateMode = GateMode.ANY


class StoredRule(Struct, frozen=True):
    """A rule on one queue.

    Attributes:
        name: The name of the task, or of the declared limit.
        is_declared: Whether workers have declared the rule. Otherwise an operator has set it.
        waiting: The number of jobs that it blocks, over all its gates.
    """

    name: str
    is_declared: bool
    rule: GateRule
    waiting: int


class Admitted(Struct, frozen=True):
    """The job may start.

    Attributes:
        needs_advance: Other jobs wait for the next token: call `advance_gates`.
        joined_late: The job was enqueued without its ordered gate, so it may be out of order.
        has_other_hash: The job was enqueued for another gate, and one of the two has a hashed key.
    """

    needs_advance: bool
    joined_late: bool = False
    has_other_hash: bool = False


class Refused(Struct, frozen=True):
    """The job must not start. Acknowledge it with `block`."""

    gate: str


class GatesAdvanced(Struct, frozen=True):
    """The verdict of `advance_gates` and `sweep_gates`.

    Attributes:
        released: The number of jobs that became pending.
        due_in_ms: When the earliest job that was scheduled for a rate limit's next token is due.
        more: Whether more gates or jobs are due.
        has_gates: Whether any gate of the queue has jobs.
    """

    released: int
    due_in_ms: int | None
    more: bool
    has_gates: bool


class Blocker(Struct, frozen=True):
    """What keeps a job at a gate. Fields that do not are None.

    Attributes:
        gate: The name of the gate. That of a declared limit contains a colon.
        concurrency: The concurrency limit.
        opens_at_ms: When the rate limit next has a token.
        head: The unfinished job that is first in the line of an ordered gate.
        is_head_dead: Whether that job is dead.
    """

    gate: str
    concurrency: int | None = None
    opens_at_ms: int | None = None
    head: JobId | None = None
    is_head_dead: bool = False
