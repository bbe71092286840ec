"""Turn the results of finished steps into the arguments of a later step, or into a workflow's result."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
from msgspec import Raw

from echomq.errors import DecodeError
from echomq.protocol.workflows.records import StepInfo, StepState
from echomq.tasks.serialization.arguments import fill_arguments
from echomq.tasks.serialization.codecs import Encoding
from echomq.tasks.serialization.envelope import StepInput, decode_envelope, replace_arguments
from echomq.tasks.serialization.results import result_as_argument

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class StepFailure:
    """The step that made a workflow, or a part of it, fail. If several did, it is one of them.

    Attributes:
        workflow_id: The id of the workflow.
        job_id: The id of the step's job.
        task: The name of the step's task.
        queue: The queue of the job.
        error: The job's last error, including the traceback.
    """

    workflow_id: str
    job_id: str
    task: str
    queue: str
    error: str


def result_steps(inputs: Iterable[StepInput]) -> list[int]:
    """Return the distinct indexes of the steps whose results are needed."""
    indexes: dict[int, None] = {}
    for part in _walk(inputs):
        if part.range is not None:
            indexes.update(dict.fromkeys(range(*part.range)))
        elif part.step is not None:
            indexes[part.step] = None
    return list(indexes)


def failure_steps(inputs: Iterable[StepInput]) -> list[int]:
    """Return the indexes of the steps for which the failure that triggered them is needed."""
    return [part.failure for part in _walk(inputs) if part.failure is not None]


def assemble(part: StepInput, value_of: Callable[[int], T]) -> T | list[Any]:
    """Build an input from the values of its steps."""
    if part.range is not None:
        return [*map(value_of, range(*part.range))]
    index = part.failure if part.step is None else part.step
    return [assemble(item, value_of) for item in part.items or ()] if index is None else value_of(index)


def bind_inputs(payload: bytes, steps: Mapping[int, StepInfo], failures: Mapping[int, StepFailure]) -> bytes:
    """Return a step's payload with its inputs among the arguments. A step that did not complete supplies None.

    Args:
        payload: The payload of a job whose envelope has `workflow.inputs`.
        steps: The steps named by `result_steps`.
        failures: The cause for each step named by `failure_steps`.

    Raises:
        DecodeError: The payload is invalid, or a step is unfinished or completed without a usable result.
    """
    envelope, encoding = decode_envelope(payload)
    assert envelope.workflow is not None

    def value_of(index: int) -> StepFailure | Raw | None:
        return failures[index] if index in failures else _encode_result(envelope.task, steps.get(index), encoding)

    values = {key: assemble(part, value_of) for key, part in (envelope.workflow.inputs or {}).items()}
    arguments = fill_arguments(envelope.task, envelope.arguments(encoding), values, encoding)
    return replace_arguments(payload, arguments, encoding)


def decode_output(output: bytes) -> StepInput:
    """Decode the description of a workflow's result, or raise `DecodeError`."""
    try:
        return msgspec.json.decode(output or b'{"items":[]}', type=StepInput)
    except (msgspec.DecodeError, RecursionError) as error:
        raise DecodeError(None, f"invalid workflow output: {error}", kind="result") from error


def _walk(inputs: Iterable[StepInput]) -> Iterator[StepInput]:
    for part in inputs:
        yield part
        yield from _walk(part.items or ())


def _encode_result(task: str, step: StepInfo | None, encoding: Encoding) -> Raw | None:
    if step is None:
        raise DecodeError(
            task, "its inputs were stored in a workflow that has expired or was deleted. Enqueue a new one"
        )
    if step.state in (StepState.WAITING, StepState.ENQUEUED):  # None would claim that the step has failed.
        raise DecodeError(task, f"it needs the result of {step.name}, which has not finished. Retry the workflow")
    if step.state is not StepState.COMPLETED or not step.result:
        return None
    return result_as_argument(step.name or None, step.result, encoding)
