"""An application that shows what its task processes inherit. In a worker, `AT_IMPORT` selects what the import does."""

import atexit
import faulthandler
import logging
import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from echomq import Context, EchoMQ, Middleware
from echomq.features.task_processes import ipc, task_process
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()
IMPORTED_BY = os.getpid()
LEAKED: list[bytes] = []
IS_FRESH_TASK_PROCESS = ipc.IS_TASK_PROCESS.is_set()


def emit(event: str, pid: int | None = None) -> None:
    os.write(1, f"{event} {pid or os.getpid()}\n".encode())


def start_thread(*, daemon: bool = True) -> None:
    threading.Thread(target=time.sleep, args=(3600,), daemon=daemon).start()


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.01)


if "AT_IMPORT" in os.environ:  # A busy machine must not cut an exit short.
    task_process.GRACEFUL_EXIT_TIMEOUT_S = 600  # type: ignore[misc]

match os.environ.get("AT_IMPORT"):
    case "gate" if IS_FRESH_TASK_PROCESS:
        emit("importing")
        wait_for_file(os.environ["FILE"])
    case "error" if Path(os.environ["FILE"]).exists():
        raise SystemExit("the database is down")
    case "port":
        LISTENER = socket.socket(socket.AF_UNIX)
        LISTENER.bind(f"\0{os.environ['NAME']}")
    case "memory":
        MODEL = b"x" * 100 * 2**20
    case "thread":
        start_thread()
    case "native thread":
        faulthandler.dump_traceback_later(3600)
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
        DIRECTORY = tempfile.TemporaryDirectory()
        OUTPUT = Path(os.environ["FILE"]).open("a")  # noqa: SIM115 - only the exit flushes it
    case "sentry":
        import sentry_sdk

        sentry_sdk.init(
            os.environ["DSN"], auto_enabling_integrations=False, send_client_reports=False, shutdown_timeout=600
        )


class Hooks(Middleware):
    def on_process_stop(self) -> None:
        emit("stopped")


app.add_middleware(Hooks())


@app.task(executor="process")
def is_forked() -> bool:
    return os.getpid() != IMPORTED_BY


@app.task(queue="threads")
def in_thread() -> None: ...


@app.task(name="compute", executor="process")
def compute(leak_mib: int = 0) -> int:
    logging.getLogger("shop").info("computing")
    LEAKED.append(b"x" * leak_mib * 2**20)
    return os.getpid()


@app.task(executor="process")
def has_connection() -> bool:
    return sys.modules["django.db"].connection.connection is not None


@app.task(executor="process")
def report_to_sentry() -> None:
    for number in range(5):
        sentry_sdk.capture_message(f"event {number}")


@app.task(executor="process", timeout=2, max_attempts=1)
def run_program() -> None:
    subprocess.run(["/bin/sh", "-c", "sleep 3600 & echo program $!; wait"], check=True)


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
def write() -> bool:
    def write_later() -> None:
        threading.main_thread().join()
        OUTPUT.write("thread\n")

    OUTPUT.write("task\n")
    threading.Thread(target=write_later).start()
    atexit.register(OUTPUT.write, "atexit\n")
    return Path(DIRECTORY.name).exists()


pin_default_jobs(app)
