"""Tasks whose arguments report where they are decoded."""

import os
from dataclasses import dataclass
from typing import Any

from echomq import Context, EchoMQ, Limit, Secret
from echomq.features.task_processes.ipc import IS_TASK_PROCESS

app = EchoMQ()


@dataclass
class Document:
    name: str
    text: str

    def __post_init__(self) -> None:
        if "FORWARDED_WORKER" not in os.environ:
            return
        os.write(1, f"decoded {self.name} in {'task' if IS_TASK_PROCESS.is_set() else 'worker'} process\n".encode())
        if self.name.startswith("invalid"):
            raise ValueError("the document is not welcome")


def count(ctx: Context, document: Document) -> list[int]:
    return [len(document.text), ctx.attempt]


_OPTIONS: dict[str, dict[str, Any]] = {
    "default": {},
    "process": {"executor": "process"},
    "compressed": {"compression": "zlib"},
    "limited": {"limit": Limit(concurrency=1, key="document.name")},
    "once": {"max_attempts": 1},
}
TASKS = {name: app.task(name=name, **options)(count) for name, options in _OPTIONS.items()}
process_task = TASKS["process"]  # A task process finds it in the module.


@app.task(name="thread", executor="thread")
def ignore(document: dict[str, str]) -> None:
    pass


@app.task(max_attempts=2, retry_on=())
def leak(document: Document, token: Secret[str]) -> None:
    raise ValueError(f"{token} was refused")
