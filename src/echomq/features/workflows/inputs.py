"""Turn the results of finished nodes into the arguments of a later node, or into a workflow's result.

A node's payload is written before those results exist, so it has a `NodeInput` for each such argument. For example,
`NodeInput(node=2)` stands for the result of node 2, and `NodeInput(range=(0, 9, 1))` for a list of nine results.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec import Raw

from echomq.engine.tasks.arguments import fill_arguments
from echomq.errors import DecodeError
from echomq.protocol.sizes import MAX_NODES
from echomq.protocol.workflows.calls import SEAL_SEPARATOR
from echomq.protocol.workflows.records import NodeInfo, NodeState
from echomq.serialization.codecs import Encoding
from echomq.serialization.encryption import check_decrypted
from echomq.serialization.envelope import NodeInput, decode_envelope, replace_arguments
from echomq.serialization.results import result_as_argument

_MAX_REPEATED_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """The node that made a workflow, or a part of it, fail. If several did, it is one of them.

    Attributes:
        workflow_id: The id of the workflow.
        job_id: The id of the node's job.
        task: The name of the node's task.
        queue: The queue of the job.
        error: The job's last error, including the traceback.
    """

    workflow_id: str
    job_id: str
    task: str
    queue: str
    error: str


def result_nodes(inputs: Iterable[NodeInput]) -> list[int]:
    """Return the distinct indexes of the nodes whose results are needed, or raise `DecodeError`."""
    return list(dict.fromkeys(_list_uses(inputs)))


def failure_nodes(inputs: Iterable[NodeInput]) -> list[int]:
    """Return the indexes of the nodes for which the failure that triggered them is needed."""
    return list(dict.fromkeys(part.failure for part in _walk(inputs) if part.failure is not None))


def check_repeats(
    inputs: Collection[NodeInput], nodes: Mapping[int, NodeInfo], failures: Mapping[int, NodeFailure]
) -> None:
    """Raise `DecodeError` if inputs repeat so much data that a small payload could exhaust the memory."""
    uses = _list_uses(inputs)
    if failures:
        uses += [part.failure for part in _walk(inputs) if part.failure is not None]
    if len(distinct := set(uses)) == len(uses):
        return
    sizes = {index: len(node.result or b"") for index, node in nodes.items()}
    sizes.update((index, len(failure.error)) for index, failure in failures.items())
    repeated_bytes = sum(sizes.get(index, 0) for index in uses) - sum(sizes.get(index, 0) for index in distinct)
    if repeated_bytes > _MAX_REPEATED_BYTES:
        raise DecodeError(None, f"it repeats more than {_MAX_REPEATED_BYTES:,} bytes of a workflow's results")


def assemble[T](part: NodeInput, value_of: Callable[[int], T]) -> T | list[Any]:
    """Build an input from the values of its nodes."""
    if part.range is not None:
        return [*map(value_of, range(*part.range))]
    index = part.failure if part.node is None else part.node
    return [assemble(item, value_of) for item in part.items or ()] if index is None else value_of(index)


def bind_inputs(payload: bytes, nodes: Mapping[int, NodeInfo], failures: Mapping[int, NodeFailure]) -> bytes:
    """Return a node's payload with its inputs among the arguments. A node that did not complete supplies None.

    Args:
        payload: The payload of a job whose envelope has `workflow.inputs`.
        nodes: The nodes named by `result_nodes`.
        failures: The cause for each node named by `failure_nodes`.

    Raises:
        DecodeError: The payload is invalid, or a node is unfinished or completed without a usable result.
    """
    envelope, encoding = decode_envelope(payload)
    assert envelope.workflow is not None
    inputs = envelope.workflow.inputs or {}
    check_repeats(inputs.values(), nodes, failures)

    def value_of(index: int) -> NodeFailure | Raw | None:
        return failures[index] if index in failures else _encode_result(envelope.task, nodes.get(index), encoding)

    values = {key: assemble(part, value_of) for key, part in inputs.items()}
    arguments = fill_arguments(envelope.task, envelope.arguments(encoding), values, encoding)
    return replace_arguments(payload, arguments, encoding)


def decode_output(output: bytes) -> NodeInput:
    """Decode the description of a workflow's result, or raise `DecodeError`."""
    # With encryption, the description ends with a *seal*, a ciphertext that authenticates it. A client without keys
    # receives the seal too, so cut it off.
    output = check_decrypted(None, output, "result").partition(SEAL_SEPARATOR)[0]
    try:
        return msgspec.json.decode(output or b'{"items":[]}', type=NodeInput)
    except (msgspec.DecodeError, RecursionError) as error:
        raise DecodeError(None, f"invalid workflow output: {error}", kind="result") from error


def _list_uses(inputs: Iterable[NodeInput]) -> list[int]:
    """Return a node's index for each use of its result. Raises `DecodeError` for more than `MAX_NODES` uses."""
    uses: list[int] = []
    for part in _walk(inputs):
        single = () if part.node is None else (part.node,)
        indexes = single if part.range is None else range(*part.range)
        if len(uses) + len(indexes) > MAX_NODES:
            raise DecodeError(None, f"it uses more than {MAX_NODES:,} results of a workflow")
        uses += indexes
    return uses


def _walk(inputs: Iterable[NodeInput]) -> Iterator[NodeInput]:
    for part in inputs:
        yield part
        if part.items:
            yield from _walk(part.items)


def _encode_result(task: str, node: NodeInfo | None, encoding: Encoding) -> Raw | None:
    if node is None:
        raise DecodeError(
            task, "its inputs were stored in a workflow that has expired or was deleted. Enqueue a new one"
        )
    # Do not pass None for an unfinished node, because the task would conclude that the node has failed.
    if node.state in (NodeState.WAITING, NodeState.ENQUEUED):
        raise DecodeError(task, f"it needs the result of {node.name}, which has not finished. Retry the workflow")
    if node.state is not NodeState.COMPLETED or not node.result:
        return None
    return result_as_argument(node.name or None, node.result, encoding)
