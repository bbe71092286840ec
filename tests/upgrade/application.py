"""An application that leaves every kind of work unfinished, and checks how it ends.

Other commits run this file too, so it only uses the basic public API. Snapshots refer to its tasks: never change or
remove one.
"""

import contextlib
import inspect
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session

from echomq import BatchItem, Context, EchoMQ, EchoMQError, Fail, Limit, RateLimited, Retry, Unique, Worker
from echomq.contrib.sqlalchemy import install, outbox_table
from echomq.workflows import NodeFailure, chain, group

WAIT_S = 2
_TIMEOUT_S = 60
_KEYS = ["11" * 32, "hash:" + "22" * 32]
_STARTED = {"retrying", "dead", "slept", "asked", "asked in outbox", "parent", "row 1", "page 1", "event 1", "call 1"}
_STARTED |= {"waiting order", "rejected order", "refused 1"}


def _without_path(code: CodeType) -> CodeType:
    """Tracebacks are stored, and a snapshot should not have the path of a checkout. An undo is a nested function."""
    constants = tuple(_without_path(each) if isinstance(each, CodeType) else each for each in code.co_consts)
    return code.replace(co_filename="<application>", co_consts=constants)


class Application:
    """Keeps its outbox and its notes in a directory, which several processes can share.

    Attributes:
        expected: For each piece of work, its task (None for a workflow), its id and its result.
    """

    def __init__(self, directory: Path, url: str | None = None, *, is_encrypted: bool) -> None:
        self.app = EchoMQ(url, encryption_keys=_KEYS if is_encrypted else None, environ={})
        self.expected: dict[str, tuple[str | None, str, object]] = {}
        self.engine = sa.create_engine(f"sqlite:///{directory}/outbox.db?timeout=60", poolclass=sa.NullPool)
        self.outbox = outbox_table(sa.MetaData())
        self.tasks: dict[str, Any] = {}
        self._notes = directory / "notes.txt"
        self._notes.touch()
        install(self.app, self.engine, outbox=True)
        self._define_jobs()
        self._define_nodes_and_batches()
        self._define_durable_jobs()
        self._define_order()
        self._define_paused_key()

    @property
    def notes(self) -> list[str]:
        """The side effects so far. None may happen twice."""
        return self._notes.read_text().splitlines()

    def note(self, text: str) -> str:
        with self._notes.open("a") as file:
            file.write(f"{text}\n")
        return text

    def _task(self, **options: Any) -> Callable[[Callable[..., Any]], None]:
        def register(function: Callable[..., Any]) -> None:
            function.__code__ = _without_path(function.__code__)
            self.tasks[function.__name__] = self.app.task(name=function.__name__, **options)(function)

        return register

    def _define_jobs(self) -> None:
        note = self.note

        @self._task()
        def echo(text: str) -> str:
            return note(text)

        @self._task()
        def tick(name: str) -> None:
            note(f"tick {name}")

        @self._task()
        def second_try(ctx: Context, text: str, is_fatal: bool) -> int:
            if ctx.attempt == 1:
                note(text)
                raise Fail("not yet") if is_fatal else Retry(delay=WAIT_S)
            return ctx.attempt

        @self._task(limit=Limit(rate=f"1/{WAIT_S}s"))
        def limited(number: int) -> str:
            return note(f"call {number}")

        @self._task(limit=Limit(ordered=True, key="account"))
        def ordered(ctx: Context, account: str, number: int) -> int:
            if number == 1 and ctx.attempt == 1:
                note("event 1")
                raise Retry(delay=WAIT_S)
            note(f"{account} {number}")
            return sum(text.startswith(account) for text in self.notes)

        @self._task(unique=True)
        def unique(text: str) -> str:
            return note(text)

        @self._task(unique=Unique(by=["document"], debounce=WAIT_S))
        def debounced(document: int, text: str) -> str:
            return note(f"{text} {document}")

    def _define_nodes_and_batches(self) -> None:
        @self._task()
        def add(x: int, y: int) -> int:
            return x + y

        @self._task()
        def total(numbers: list[int]) -> int:
            return sum(numbers)

        @self._task()
        def refuse(number: int) -> int:
            raise Fail(f"not {number}")

        @self._task()
        def alert(failure: NodeFailure) -> None:
            self.note(f"{failure.task} failed")

        @self.app.batch_task(name="double", max_wait=0.1)
        def double(items: list[BatchItem[int, int]]) -> None:
            for item in items:
                item.complete(2 * item.value)

        self.tasks["double"] = double

    def _define_durable_jobs(self) -> None:
        note = self.note

        @self._task()
        def sleeper(ctx: Context) -> str:
            text = ctx.step("before", note, "slept")
            ctx.sleep("nap", WAIT_S)
            return text

        @self._task()
        def approval(ctx: Context, text: str) -> object:
            ctx.step("ask", note, text)
            signal = ctx.wait_for_signal("approved", timeout=3600)
            return signal and signal.value

        @self._task()
        def parent(ctx: Context) -> object:
            ctx.step("before", note, "parent")
            add = self.tasks["add"]
            return ctx.wait_for("children", group(add.node(1, 1), add.options(delay=WAIT_S).node(2, 2)))

        @self._task()
        def checkpointed(ctx: Context) -> object:
            if ctx.checkpoint_value is None:
                ctx.checkpoint(note("row 1"))
                ctx.progress(0.5, "after row 1")
                raise Retry(delay=WAIT_S)
            return ctx.checkpoint_value

        @self._task()
        def iterating(ctx: Context) -> int:
            for page in ctx.iterate("pages", [1, 2, 3]):
                if page == 2 and ctx.attempt == 1:
                    raise Retry(delay=WAIT_S)
                note(f"page {page}")
            return sum(text.startswith("page") for text in self.notes)

        @self._task()
        def streaming(ctx: Context) -> None:
            ctx.step("first", ctx.emit, "before")
            ctx.sleep("pause", WAIT_S)
            ctx.emit("after")

    def _define_paused_key(self) -> None:
        note, can_pause_key = self.note, "scope" in inspect.signature(RateLimited).parameters

        @self._task(limit=Limit(concurrency=1, key="endpoint"))
        def webhook(ctx: Context, endpoint: str, number: int) -> str:
            if number == 1 and ctx.attempt == 1:
                note("refused 1")
                raise RateLimited(WAIT_S, scope="key") if can_pause_key else Retry(delay=WAIT_S)
            return note(f"delivered {number}")

    def _define_order(self) -> None:
        note = self.note

        @self._task()
        def order(ctx: Context, text: str, is_rejected: bool) -> None:
            def undo(payment: str) -> None:
                if is_rejected and not ctx.retries:
                    raise Retry(delay=WAIT_S)
                note(f"refunded {payment}")

            ctx.options(undo=undo).step("charge", note, text)
            if is_rejected:
                raise Fail("rejected")
            ctx.wait_for_signal("approved", timeout=3600)

    def enqueue(self, label: str, result: object, task: str, *args: object, **options: object) -> Any:
        handle = self.tasks[task].options(**options).enqueue(*args)
        self.expected[label] = task, str(handle.job_id), result
        return handle

    def _submit(self, label: str, result: object, workflow: Any) -> None:
        self.expected[label] = None, str(workflow.enqueue().workflow_id), result

    def handle(self, label: str) -> Any:
        task, identifier, _ = self.expected[label]
        return self.app.workflow_handle(identifier) if task is None else self.tasks[task].handle(identifier)

    def enqueue_started(self) -> None:
        """Enqueue the work that a worker can only take halfway for now."""
        self.enqueue("retrying", 2, "second_try", "retrying", False)
        self.enqueue("dead", 2, "second_try", "dead", True)
        for number in (1, 2, 3):
            self.enqueue(f"limited {number}", f"call {number}", "limited", number)
            self.enqueue(f"ordered {number}", number, "ordered", "acme", number)
            self.enqueue(f"webhook {number}", f"delivered {number}", "webhook", "hook", number)
        self.enqueue("sleep", "slept", "sleeper")
        self.enqueue("signal", "yes", "approval", "asked")
        self.enqueue("outbox signal", "sure", "approval", "asked in outbox")
        self.enqueue("outstanding undo", "undone", "order", "waiting order", False)
        self.enqueue("undo in progress", "undone", "order", "rejected order", True)
        self.enqueue("child workflow", [2, 4], "parent")
        self.enqueue("checkpoint", "row 1", "checkpointed")
        self.enqueue("iterate", 3, "iterating")
        self.enqueue("output", None, "streaming")
        add, total, refuse, alert = (self.tasks[name] for name in ("add", "total", "refuse", "alert"))
        later = add.options(delay=WAIT_S)
        self._submit("chain", 113, chain(add.node(1, 2), later.node(10), add.node(100)))
        self._submit("group", 10, chain(group(add.node(1, 2), later.node(3, 4)), total.node()))
        self._submit("error callback", "failed", chain(later.node(1, 1), refuse.node()).on_error(alert.node()))

    def enqueue_waiting(self) -> None:
        """Enqueue the work that no worker has seen."""
        self.enqueue("pending", "pending", "echo", "pending")
        self.enqueue("priority", "urgent", "echo", "urgent", priority=5)
        self.enqueue("delayed", "delayed", "echo", "delayed", delay=WAIT_S)
        for lane in ("red", "blue"):
            self.enqueue(f"lane {lane}", lane, "echo", lane, lane=lane)
        self.enqueue("unique", "unique", "unique", "unique")
        for text in ("draft", "final"):
            self.enqueue("debounced", "final 7", "debounced", 7, text)
        for number in (1, 2):
            self.enqueue(f"batch {number}", 2 * number, "double", number)
        self.app.schedule("interval", self.tasks["tick"].message("interval"), every=WAIT_S)

    def enqueue_in_transaction(self) -> None:
        with Session(self.engine) as session, session.begin():
            self.enqueue("outbox job", "relayed", "echo", "relayed")
            self._submit("outbox workflow", 6, chain(self.tasks["add"].node(1, 2), self.tasks["add"].node(3)))
            self.handle("outbox signal").signal("approved", "sure")

    def resume(self) -> None:
        """Do what the remaining work needs from a person."""
        self.handle("signal").signal("approved", "yes")
        self.handle("outstanding undo").cancel()
        self.app.jobs("default").reprocess(self.handle("dead").job_id)

    def check(self, timeout_s: float) -> None:
        """Assert that all work has ended with its result, and has repeated no side effect."""
        for label, (_, _, expected) in self.expected.items():
            try:
                result = self.handle(label).result(timeout=timeout_s)
            except EchoMQError as error:
                result = "failed" if getattr(error, "task", None) == "refuse" else error
                result = "undone" if getattr(error, "task", None) == "order" else result
            assert result == expected, f"{label}: expected {expected!r}, got {result!r}"
        output = [chunk.value for chunk in self.handle("output").output() if chunk.type == "message"]
        assert output == ["before", "after"]
        counts = Counter(self.notes)
        assert {"refuse failed", "tick interval", "refunded waiting order", "refunded rejected order"} <= set(counts)
        assert [text for text, count in counts.items() if count > 1 and not text.startswith("tick")] == []


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the work did not get far enough"
        time.sleep(0.02)


def main(phase: str, url: str, directory: str, encryption: str) -> None:
    """Run one phase against a real server: `start` the work, `finish` it, or `work` until stdin is closed."""
    logging.basicConfig()
    logging.root.handlers[0].addFilter(lambda record: not record.getMessage().startswith("Job failed"))  # On purpose.
    application = Application(Path(directory), url, is_encrypted=encryption == "encrypted")
    expected = Path(directory, "expected.json")
    with application.app as app, contextlib.ExitStack() as worker:
        worker.enter_context(Worker(app))
        if phase == "start":
            application.enqueue_started()
            _wait_until(lambda: set(application.notes) >= _STARTED)
            _wait_until(lambda: application.handle("dead").status().state == "dead")
            worker.close()
            application.enqueue_waiting()
            application.enqueue_in_transaction()
            expected.write_text(json.dumps(application.expected))
        elif phase == "finish":
            application.expected = json.loads(expected.read_text())
            application.resume()
            _wait_until(lambda: "tick interval" in application.notes)
            application.check(_TIMEOUT_S)
        else:
            sys.stdout.write("ready\n")
            sys.stdout.flush()
            sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
