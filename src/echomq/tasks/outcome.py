"""What a job's end means to whoever waits for its result: a value, or an exception that says what happened."""

from typing import TypeVar, assert_never, cast

from echomq.errors import JobFailedError, ResultNotFoundError
from echomq.records import Failed, Finished, Gone, Removed
from echomq.tasks.handle import JobHandle

__all__ = ["unwrap_result"]

R = TypeVar("R")


def unwrap_result(handle: JobHandle[R], end: Finished | Failed | Gone | Removed) -> R:
    """Return the value that a task has returned.

    Raises `JobFailedError` for a job that is dead, `ResultNotFoundError` for one that was removed or is there no more, and `DecodeError`
    for a stored result that is not of the task's type. A task that keeps no results gives None instead when its job is
    there no more: it was done, or somebody removed it.
    """
    match end:
        case Finished(result=result):
            if not result and handle.definition.result_ttl_ms is None:
                return cast("R", None)  # whatever its hint says: `JobHandle.result` describes it
            return handle.decode(result)
        case Failed(error=error, attempts=attempts):
            raise JobFailedError(str(end.job_id), handle.definition.name, error, attempts)
        case Gone():
            if handle.definition.result_ttl_ms is None:
                return cast("R", None)  # whatever its hint says: `JobHandle.result` describes it
            raise ResultNotFoundError(str(end.job_id), handle.definition.name)
        case Removed():
            raise ResultNotFoundError(
                str(end.job_id), handle.definition.name, "it was removed, or cancelled, while it waited"
            )
        case _:
            assert_never(end)
