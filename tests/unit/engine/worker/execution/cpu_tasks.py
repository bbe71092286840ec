"""Sample process tasks. They have their own module so that task processes can import them quickly."""

import contextlib
import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Annotated

from echomq import Context, Depends, EchoMQ, EchoMQError, Fail, Retry, Snooze, current_job

app = EchoMQ("valkey://127.0.0.1:1")

LEAKED: list[bytes] = []
TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
SIGNALS = (signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD)


class UnpicklableError(Exception):
    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("cannot be pickled")


def write_pids(path: str, *children: int) -> None:
    """Atomically write this process's id and the given ids to a file."""
    temporary = Path(path).with_suffix(".tmp")
    temporary.write_text(" ".join(map(str, (os.getpid(), *children))))
    temporary.rename(path)


def fork(*, in_c: bool) -> int:
    """Fork, optionally through libc so that Python's fork hooks do not run."""
    return int(ctypes.PyDLL(None).fork()) if in_c else os.fork()


@app.task(name="pid", executor="process")
def pid() -> int:
    return os.getpid()


@app.task(executor="process")
def leak(mib: int) -> int:
    LEAKED.append(b"." * mib * 1024**2)
    return os.getpid()


@app.task(executor="process", max_attempts=3)
def misbehave(mode: str) -> object:
    match mode:
        case "exit":
            os._exit(137)
        case "sys.exit":
            sys.exit(3)
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "segfault":
            ctypes.string_at(0)
        case "raise":
            raise UnpicklableError("boom")
        case "invalid result":
            return object()
        case "corrupt socket":
            for fd in {int(entry.name) for entry in Path("/dev/fd").iterdir()} - {0, 1, 2}:
                with contextlib.suppress(OSError):
                    os.write(fd, b"\xff" * 64)
    return mode


@app.task(executor="process")
def end_with(ctx: Context, decision: str) -> None:
    if decision == "snooze":
        raise Snooze(5)
    if decision == "retry":
        raise Retry(5)
    raise Fail("permanent")


@app.task(executor="process")
def hang(path: str, children: int = 0, own_groups: bool = False) -> None:
    group = 0 if own_groups else None
    programs = [subprocess.Popen(["sleep", "1000"], process_group=group) for _ in range(children)]
    write_pids(path, *(program.pid for program in programs))
    time.sleep(1000)


@app.task(executor="process", outlive_lease=True, timeout=3600)
def hang_and_clean_up(path: str) -> None:
    try:
        write_pids(path)
        time.sleep(1000)
    finally:
        Path(path).unlink()


@app.task(executor="process")
def hang_holding_gil(path: str) -> None:
    program = subprocess.Popen(["sleep", "1000"])
    write_pids(path, program.pid)
    re.match(r"(a+)+$", "a" * 60 + "b")


# Updates


@app.task(name="report", executor="process")
def report(ctx: Context) -> list[object]:
    initial_checkpoint = ctx.checkpoint_value
    ctx.progress(0.5, "half")
    ctx.log("a line")
    ctx.checkpoint({"row": 7})
    assert current_job() == ctx.job_id
    return [initial_checkpoint, ctx.checkpoint_value, str(ctx.job_id), ctx.attempt, ctx.lane, ctx.queue, ctx.task]


@app.task(executor="process")
def report_from_threads(ctx: Context) -> None:
    def report_repeatedly() -> None:
        for _ in range(50):
            ctx.progress(0.5)

    threads = [threading.Thread(target=report_repeatedly) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@app.task(executor="process")
def leak_reporting_thread(ctx: Context) -> str:
    def report_until_rejected() -> None:
        with contextlib.suppress(EchoMQError):
            while True:
                ctx.log("still here")

    threading.Thread(target=report_until_rejected, daemon=True).start()
    return "done"


# Forks


@app.task(executor="process")
def fork_and_return_twice(in_c: bool) -> int:
    if child := fork(in_c=in_c):
        os.waitpid(child, 0)
    return os.getpid()


@app.task(executor="process")
def fork_and_crash(path: str, in_c: bool, new_session: bool) -> None:
    """Crash while a fork keeps the IPC socket open."""
    if fork(in_c=in_c) == 0:
        if new_session:
            os.setsid()
        write_pids(path)
        time.sleep(1000)
    while not Path(path).exists():
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGSEGV)


@app.task(executor="process")
def report_from_fork(ctx: Context) -> str:
    """Return the error that a fork gets for reporting progress, while a thread probably holds the channel's lock."""
    reporting, stop = threading.Event(), threading.Event()

    def report_until_stopped() -> None:
        while not stop.is_set():
            ctx.progress(0.5)
            reporting.set()

    thread = threading.Thread(target=report_until_stopped)
    thread.start()
    reporting.wait()
    read_fd, write_fd = os.pipe()
    if os.fork() == 0:
        try:
            ctx.progress(0.9)
        except EchoMQError as error:
            os.write(write_fd, str(error).encode())
        os._exit(0)
    os.close(write_fd)
    message = os.read(read_fd, 1_000).decode()
    stop.set()
    thread.join()
    return message


# Process state


@app.task(executor="process")
def leak_thread() -> int:
    threading.Thread(target=time.sleep, args=(1000,)).start()
    return os.getpid()


@app.task(executor="process")
def leak_timers() -> None:
    for timer in TIMERS:
        signal.setitimer(timer, 1_000)


@app.task(executor="process")
def leak_signal_handlers() -> None:
    for signum in SIGNALS:
        signal.signal(signum, signal.SIG_IGN)


@app.task(executor="process")
def signal_state() -> dict[str, object]:
    return {
        "timers": [timer for timer in TIMERS if signal.getitimer(timer)[0]],
        "ignored": [signum.name for signum in SIGNALS if signal.getsignal(signum) is signal.SIG_IGN],
        "pid": os.getpid(),
    }


@app.task(executor="process")
def close_fd(fd: int) -> int:
    os.close(fd)
    return os.getpid()


# Dependencies


def logging_provider(ctx: Context) -> int:
    ctx.log("provider called")
    return os.getpid()


@app.task(executor="process")
def depend_on_provider(provider_pid: Annotated[int, Depends(logging_provider)] = 0) -> int:
    return provider_pid


@app.task(executor="process")
def depend_on_str(value: Annotated[str, Depends(str)] = "") -> str:
    return value


@app.task(executor="process")
def exit_in_provider(value: Annotated[int, Depends(lambda: os._exit(7))] = 0) -> int:
    return value
