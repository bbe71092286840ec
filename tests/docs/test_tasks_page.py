"""The documented options, envelope fields and exceptions match the code."""

import builtins
import inspect
import re

from echomq import EchoMQ, Task, WorkerOptions, errors
from echomq.engine.tasks.definition import define_task
from echomq.features.task_api.decorator import TaskDecorator
from echomq.serialization.envelope import CompressingWriter, Envelope, decode_envelope
from echomq.tasks import EnqueueOptions, TaskOptions
from tests.docs.pages import page


def documented_options() -> dict[str, str]:
    """Return the description of each option of `@app.task`, on one line."""
    options = re.findall(r"^    ([a-z_]+): (.*(?:\n {8}.*)*)", inspect.getdoc(TaskDecorator) or "", re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in options}


def test_docstrings_list_every_option() -> None:
    for documented, options in ((TaskDecorator, TaskOptions), (Task.options, EnqueueOptions)):
        names = re.findall(r"^    ([a-z_]+): ", inspect.getdoc(documented) or "", re.MULTILINE)
        assert sorted(names) == sorted(options.__annotations__)


def test_defaults_match_the_code() -> None:
    def sample(number: int) -> int:
        return number

    task = define_task(sample, {})
    worker = WorkerOptions()
    # For each option: the value in the code, the value that is documented, and the words that document it.
    defaults: dict[str, tuple[object, object, str]] = {
        "queue": (task.queue, "default", 'normally "default"'),
        "lane": (task.lane, None, "If omitted, a job inherits"),
        "priority": (task.priority, 0, "Defaults to 0."),
        "reuse_process": (task.reuses_process, True, "Defaults to True."),
        "max_attempts": (task.policy.max_attempts, None, f"the worker's setting, normally {worker.max_attempts}."),
        "timeout": (task.timeout_ms, None, "Defaults to no limit."),
        "hard_timeout": (task.grace_ms, None, "Defaults to `timeout` plus `cancel_timeout`."),
        "backoff": (task.policy.backoff, None, "Defaults to the worker's"),
        "retry_on": (task.policy.retry_on, None, "Defaults to all."),
        "never_retry": (task.policy.never_retry, (), ""),
        "retry_strategy": (task.policy.retry_strategy, None, ""),
        "version": (task.version, 1, "1 by default"),
        "encoding": (task.encoding, "json", '"json" (the default)'),
        "compression": (isinstance(task.writer, CompressingWriter), False, ""),
        "supplied": (task.schema.signature.supplied, (), ""),
        "result_ttl": (task.result_ttl_ms, 600_000, "Defaults to 10 minutes"),
        "expires_in": (task.expires_in_ms, None, "Defaults to never."),
        "history": (task.history, True, "True by default"),
        "executor": (task.is_exclusive, True, "By default, its job never runs beside another"),
        "cancel_timeout": (task.cancel_timeout_ms, None, "Defaults to the worker's setting"),
        "interruptible": (task.is_interruptible, False, "Defaults to False"),
        "on_commit": (task.on_commit, None, "Defaults to the middleware's choice."),
        "on_type_mismatch": (task.schema.is_lenient, False, '"error", the default'),
        "outlive_lease": (task.outlives_lease, False, ""),
        "unique": (task.unique, None, "Defaults to False."),
        "tags": (task.tags, (), ""),
        "limit": (task.limit, None, "Defaults to none."),
    }
    options = documented_options()
    assert options.keys() == {"name", "aliases", *defaults}
    for name, (actual, documented, words) in defaults.items():
        assert actual == documented, name
        assert words in options[name], name
    assert f"a job gets {worker.max_attempts} attempts" in page("docs/retries.md")


def test_enqueue_retry_timeout_matches_the_code() -> None:
    retry_timeout = inspect.signature(EchoMQ).parameters["enqueue_retry_timeout"].default
    text = " ".join(page("docs/high-availability.md").split())
    assert f"`enqueue_retry_timeout` ({retry_timeout} seconds" in text


def test_every_exception_is_documented() -> None:
    defined = {name for name in errors.__all__ if name.endswith("Error")}
    assert "::: echomq.errors\n" in page("docs/reference/api/exceptions.md")
    assert [name for name in defined if not getattr(errors, name).__doc__] == []

    mentioned = set(re.findall(r"`(\w+Error)`", page("docs/troubleshooting.md")))
    assert mentioned - set(dir(builtins)) <= defined


def test_envelope_reference_matches_the_decoder() -> None:
    introduction = page("docs/protocol/jobs.md").partition("## The envelope\n")[2].partition("\n#")[0]
    assert tuple(re.findall(r"^\| `([$\w]+)` \|", introduction, re.MULTILINE)) == Envelope.__struct_encode_fields__

    [example] = re.findall(r'\{"task".*\}', introduction)
    envelope, encoding = decode_envelope(example.encode())
    assert (envelope.task, bytes(envelope.arguments(encoding))) == ("shop.welcome", b'{"user_id": 42}')
