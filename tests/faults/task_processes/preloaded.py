"""An application that shows what its task processes inherit. In a worker, `AT_IMPORT` selects what the import does."""

import atexit
import os
import random
import socket
import sqlite3
import subprocess
import threading
import time
from pathlib import Path

from echomq import Context, EchoMQ, Middleware
from echomq.worker.execution import process_pool

app = EchoMQ(node_id=1 if os.environ.get("AT_IMPORT") == "node id" else None)
IMPORTED_BY = os.getpid()


def emit(event: str, pid: int | None = None) -> None:
    os.write(1, f"{event} {pid or os.getpid()}\n".encode())


def start_thread(*, daemon: bool = True) -> None:
    threading.Thread(target=time.sleep, args=(3600,), daemon=daemon).start()


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.01)


match os.environ.get("AT_IMPORT"):
    case "once":  # A second import would never end.
        if os.environ.setdefault("FIRST_IMPORT", str(IMPORTED_BY)) != str(IMPORTED_BY):
            time.sleep(3600)
    case "memory":
        MODEL = b"x" * 200 * 2**20
    case "thread":
        start_thread()
    case "restarted thread":
        start_thread()
        os.register_at_fork(after_in_child=start_thread)
    case "connection":
        SOCKETS = socket.socketpair()
    case "sqlite":
        DATABASE = sqlite3.connect(os.environ["FILE"])
    case "django":
        import django.conf
        import django.db

        from echomq.contrib.django.db import DatabaseMiddleware

        django.conf.settings.configure(
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["FILE"]}}
        )
        app.add_middleware(DatabaseMiddleware(app, on_commit=False))
        django.db.connection.ensure_connection()
    case "output":
        process_pool._GRACEFUL_EXIT_TIMEOUT_S = 600  # type: ignore[misc]
        OUTPUT = Path(os.environ["FILE"]).open("a")  # noqa: SIM115
        OUTPUT.write("import\n")
        atexit.register(OUTPUT.close)
        atexit.register(OUTPUT.write, "worker-exit\n")
    case "patience":
        process_pool._GRACEFUL_EXIT_TIMEOUT_S = 600  # type: ignore[misc]


class Hooks(Middleware):
    def on_process_stop(self) -> None:
        emit("stopped")


app.add_middleware(Hooks())


@app.task(executor="process")
def is_forked() -> bool:
    return os.getpid() != IMPORTED_BY


@app.task(executor="process")
def draw() -> tuple[float, str]:
    return random.random(), str(is_forked.options(delay=3600).enqueue().job_id)


@app.task(executor="process", backoff=0)
def hold(ctx: Context, gate: str) -> int:
    emit(f"holding {ctx.job_id}")
    wait_for_file(gate)
    return ctx.attempt


@app.task(executor="process", max_attempts=1)
def crash() -> None:
    program = subprocess.Popen(["/bin/sleep", "3600"], process_group=0)
    emit("program", program.pid)
    os._exit(7)


@app.task(executor="process")
def leave_thread() -> int:
    start_thread(daemon=False)
    return os.getpid()


@app.task(executor="process")
def write() -> None:
    OUTPUT.write("task\n")
    atexit.register(OUTPUT.write, "task-exit\n")
