"""The documented options, envelope fields and exceptions match the code."""

import inspect
import re

from echomq import EchoMQ, Task, WorkerOptions, errors
from echomq.engine.tasks.definition import define_task
from echomq.features.task_api.decorator import TaskDecorator
from echomq.serialization.envelope import CompressingWriter, Envelope, decode_envelope
from echomq.tasks import EnqueueOptions, TaskOptions
from tests.docs.pages import page

PAGE = page("docs/reference/tasks.md")


def section(heading: str) -> str:
    return PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]


def documented_defaults(heading: str) -> dict[str, str]:
    """Return the first two columns of the table in a section."""
    return dict(re.findall(r"^\| `(\w+)` \| `?(.*?)`? \|", section(heading), re.MULTILINE))


def test_lists_every_option() -> None:
    assert re.findall(r"`(\w+)`", section("Job options")) == list(EnqueueOptions.__annotations__)
    assert sorted(documented_defaults("Task options")) == sorted(TaskOptions.__annotations__)


def test_docstrings_list_every_option() -> None:
    for documented, options in ((TaskDecorator, TaskOptions), (Task.options, EnqueueOptions)):
        names = re.findall(r"^    ([a-z_]+): ", inspect.getdoc(documented) or "", re.MULTILINE)
        assert sorted(names) == sorted(options.__annotations__)


def test_defaults_match_the_code() -> None:
    def sample(number: int) -> int:
        return number

    task = define_task(sample, {})
    defaults = {
        "queue": task.queue,
        "lane": task.lane,
        "priority": task.priority,
        "max_attempts": task.policy.max_attempts,
        "timeout": task.timeout_ms,
        "hard_timeout": task.grace_ms,
        "backoff": task.policy.backoff,
        "retry_on": task.policy.retry_on,
        "never_retry": task.policy.never_retry,
        "retry_strategy": task.policy.retry_strategy,
        "version": task.version,
        "encoding": task.encoding,
        "compression": "zlib" if isinstance(task.writer, CompressingWriter) else None,
        "supplied": task.schema.signature.supplied,
        "result_ttl": (task.result_ttl_ms or 0) // 1000,
        "expires_in": task.expires_in_ms,
        "history": task.history,
        "executor": None if task.is_exclusive else task.kind.value,
        "cancel_timeout": task.cancel_timeout_ms,
        "interruptible": task.is_interruptible,
        "on_commit": task.on_commit,
        "on_type_mismatch": "warn" if task.schema.is_lenient else "error",
        "outlive_lease": task.outlives_lease,
        "unique": task.unique,
        "tags": task.tags,
        "limit": task.limit,
    }
    expected = {name: repr(value).replace("'", '"') for name, value in defaults.items()}
    assert documented_defaults("Task options") == {"name": "module.function", "aliases": "()", **expected}
    assert f"the worker's setting ({WorkerOptions().max_attempts})" in PAGE
    retry_timeout = inspect.signature(EchoMQ).parameters["enqueue_retry_timeout"].default
    assert f"`enqueue_retry_timeout`\n({retry_timeout} seconds)" in page("docs/how-to/high-availability.md")


def test_error_reference_lists_every_exception() -> None:
    documented = set(re.findall(r"`(\w+Error)`", page("docs/reference/errors.md")))
    defined = {name for name in errors.__all__ if name.endswith("Error")}
    assert documented - {"RuntimeError", "TimeoutError", "ValueError"} == defined


def test_envelope_reference_matches_the_decoder() -> None:
    introduction = page("docs/protocol/envelope.md").partition("\n## ")[0]
    assert tuple(re.findall(r"^\| `([$\w]+)` \|", introduction, re.MULTILINE)) == Envelope.__struct_encode_fields__

    [example] = re.findall(r'\{"task".*\}', introduction)
    envelope, encoding = decode_envelope(example.encode())
    assert (envelope.task, bytes(envelope.arguments(encoding))) == ("shop.welcome", b'{"user_id": 42}')
