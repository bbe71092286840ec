"""Every reason for which a worker puts back ("defers") a job that it cannot run, each with its cure.

For example, during a rolling deployment an old worker may claim a job of a task that it does not know. The worker puts
the job back for later, and stores the reason with the job as a `DeferCause`.

The log, the job's status, the health findings and the alert all take their text from here. Waits that a task or an
operator has asked for, such as a snooze, a limit or a pause, are not among these reasons.
"""

from enum import Enum
from typing import NamedTuple, Self

from msgspec import Struct


class DeferReason(Enum):
    """A reason to defer a job, written as the code that is stored, the problem and the cure.

    A cure may contain the placeholder `{task}`, and encloses code in backticks.
    """

    problem: str
    cure: str

    UNKNOWN_TASK = (
        "unknown_task",
        "the worker does not know the task",
        (
            'deploy workers that import the task. If it was renamed, add `aliases=["{task}"]` to its decorator'
            " (in Celery, keep a task with the old name)"
        ),
    )
    NEWER_VERSION = (
        "newer_version",
        "the job has a newer version of the task than the worker",
        "deploy the producer's version of the task to the workers",
    )
    ARGUMENT_MISMATCH = (
        "argument_mismatch",
        "the job's arguments do not fit the task's parameters",
        "deploy a task that accepts them: give a new parameter a default, and restore a removed parameter or field",
    )
    UNKNOWN_TYPE = (
        "unknown_type",
        "an argument has a type, codec or enum member that the worker does not know",
        "deploy the producer's types to the workers, and register the same codecs there",
    )
    NEWER_FORMAT = (
        "newer_format",
        "the job is compressed in a format that the worker cannot read",
        "upgrade echomq on the workers to the producer's version",
    )
    MISSING_KEY = (
        "missing_key",
        "the job's data is encrypted with a key that the worker lacks",
        "add the key to the workers' `ECHOMQ_ENCRYPTION_KEYS`, and restart them",
    )
    NO_PROCESS = (
        "no_process",
        "the worker cannot start a task process",
        "raise the worker's limits on open files, processes and memory (`ulimit -a`)",
    )
    CORRUPT_LIMIT = (
        "corrupt_limit",
        "a key of the task's limit is corrupt",
        "follow the steps that the doctor lists under `keys`",
    )
    CRASH_SUSPECT = (
        "crash_suspect",
        "the job may have crashed a worker and has to run alone, but the worker is busy",
        "wait for the running jobs to finish, or start a worker with --concurrency 1",
    )

    def __new__(cls, code: str, problem: str, cure: str) -> Self:
        """Make the code the member's value."""
        member = object.__new__(cls)
        member._value_, member.problem, member.cure = code, problem, cure
        return member

    @property
    def code(self) -> str:
        """The identifier that is stored with the job and used in reports and metrics, such as `missing_key`."""
        return str(self.value)


class DeferCause(Struct, frozen=True):
    """A reason and its detail, stored as one string such as `missing_key key 1a2b`.

    The string is not encrypted, so `detail` must not contain the values of arguments.
    """

    reason: DeferReason
    detail: str = ""

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Read the stored form. Return None if it is empty, or has a reason from a later release."""
        code, _, detail = text.partition(" ")
        return next((cls(reason, detail) for reason in DeferReason if reason.code == code), None)

    def encode(self) -> str:
        """Return the stored form."""
        return f"{self.reason.code} {self.detail}".rstrip()

    def describe(self) -> str:
        """Return the problem as a clause."""
        return f"{self.reason.problem} ({self.detail})" if self.detail else self.reason.problem

    def describe_cure(self, task: str | None) -> str:
        """Return the cure, starting in lower case."""
        return self.reason.cure.format(task=task)


class ReportedDeferral(NamedTuple):
    """An entry in a worker's report of the jobs that it has deferred.

    `cause` is an encoded `DeferCause`. `job_ids` are the latest of those jobs, newest first. `age_ms` is the time since
    the last deferral.
    """

    queue: str
    task: str
    cause: str
    job_ids: tuple[str, ...]
    age_ms: int
