"""Tasks for processes of their own: what they are told to do there is an argument."""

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

from echomq import Context, EchoMQ
from echomq.errors import EchoMQError
from echomq.tasks import Depends
from echomq.worker import current_job

app = EchoMQ("valkey://nowhere.invalid:1")
LEAKED: list[bytearray] = []


class Unpicklable(Exception):
    """Holds what cannot leave its process."""

    def __init__(self) -> None:
        super().__init__("it holds a lock")
        self.held = sys._getframe()

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("it stays here")


@app.task(cpu=True)
def pid() -> int:
    return os.getpid()


@app.task(cpu=True)
def leak(mib: int) -> int:
    """Use so much more memory from here on."""
    LEAKED.append(bytearray(b"." * mib * 1024**2))
    return os.getpid()


@app.task(cpu=True, max_attempts=3)
def misbehave(how: str) -> object:
    match how:
        case "exit":
            os._exit(137)
        case "sys.exit":
            sys.exit(3)
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "crash":
            ctypes.string_at(0)
        case "raise":
            raise Unpicklable
        case "unfit":
            return object()
        case "chatter":
            os.write(1, b"")
            for fd in {int(link.name) for link in Path("/dev/fd").iterdir()} - {0, 1, 2}:
                try:
                    os.write(fd, b"\xff" * 64)
                except OSError:
                    continue
    return how


@app.task(cpu=True)
def wait(path: str, with_child: bool = False) -> None:
    """Say who runs and never end."""
    _say_who_runs(path, with_child=with_child)
    while True:
        time.sleep(1000)


@app.task(cpu=True)
def search(path: str) -> None:
    """Say who runs, and never come back from C code that holds the interpreter."""
    _say_who_runs(path, with_child=True)
    re.match(r"(a+)+$", "a" * 60 + "b")


def _say_who_runs(path: str, *, with_child: bool) -> None:
    told = [os.getpid()]
    if with_child:
        told.append(subprocess.Popen(["sleep", "1000"]).pid)
    began = Path(path)
    part = began.with_suffix(".part")
    part.write_text(" ".join(map(str, told)))
    part.rename(began)


@app.task(cpu=True)
def report(ctx: Context) -> list[object]:
    seen = ctx.checkpoint_value
    ctx.progress_sync(0.5, "half")
    ctx.log_sync("a line")
    ctx.checkpoint_sync({"at": 7})
    assert current_job() == ctx.job_id  # for log records
    return [seen, ctx.checkpoint_value, str(ctx.job_id), ctx.attempt, ctx.lane, ctx.queue, ctx.task]


@app.task(cpu=True)
def put_off(ctx: Context) -> None:
    ctx.snooze(5)


@app.task(cpu=True)
def end_by(ctx: Context, how: str) -> None:
    match how:
        case "snooze":
            ctx.snooze(5)
        case "retry":
            ctx.retry(5)
        case "fail":
            ctx.fail("for good")
        case _:
            raise ValueError(how)


@app.task(cpu=True)
def depends(given: Annotated[str, Depends(lambda: f"made in {os.getpid()}")] = "") -> str:
    return given


@app.task(cpu=True)
def depends_on_text(given: Annotated[str, Depends(str)] = "") -> str:
    return given


@app.task(cpu=True)
def fork(how: str, path: str = "") -> str:
    """Fork; the child comes back from the task as well, or outlives its parent, which crashes."""
    child = os.fork()
    if how == "both return":
        if child:
            os.waitpid(child, 0)
        return "parent" if child else "child"
    if child == 0:
        Path(path).write_text(str(os.getpid()))
        while True:
            time.sleep(1000)
    while not (Path(path).exists() and Path(path).read_text()):
        time.sleep(0.001)
    ctypes.string_at(0)
    return "never"


@app.task(cpu=True)
def fork_in_c() -> str:
    """Return twice. C code tells Python of no fork that it makes."""
    ctypes.PyDLL(None).fork()
    return f"in {os.getpid()}"


@app.task(cpu=True)
def fork_in_c_and_die(path: str, leaves_session: bool) -> None:
    """Die while a fork lives on that holds the link, in this session or in one of its own."""
    if ctypes.PyDLL(None).fork() == 0:
        if leaves_session:
            os.setsid()
        part = Path(path).with_suffix(".part")
        part.write_text(str(os.getpid()))
        part.rename(path)
        time.sleep(1000)
    while not Path(path).exists():
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGSEGV)


@app.task(cpu=True)
def report_in_fork(ctx: Context) -> str:
    """Return what a fork is told that reports while a thread of the process does, too."""
    go_on, stop = threading.Event(), threading.Event()

    def report_on() -> None:
        while not stop.is_set():
            ctx.progress_sync(0.5)
            go_on.set()

    thread = threading.Thread(target=report_on)
    thread.start()
    go_on.wait()
    heard, told = os.pipe()
    if os.fork() == 0:
        try:
            ctx.progress_sync(0.9)
        except EchoMQError as error:
            os.write(told, str(error).encode())
        os._exit(0)
    os.close(told)
    answer = os.read(heard, 1_000).decode()
    stop.set()
    thread.join()
    return answer


@app.task(cpu=True)
def report_from_threads(ctx: Context) -> None:
    """Report from many threads at once."""

    def report_often() -> None:
        for _ in range(50):
            ctx.progress_sync(0.5)

    threads = [threading.Thread(target=report_often) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _leave() -> int:
    os._exit(7)


@app.task(cpu=True)
def die_before(given: Annotated[int, Depends(_leave)] = 0) -> int:
    """Die while what it depends on is made."""
    return given


@app.task(cpu=True)
def leave_behind(what: str) -> int:
    """Leave something behind that ends or misleads the next task in this process."""
    match what:
        case "timers":
            for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
                signal.setitimer(timer, 1_000)
        case "handlers":
            for number in (signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD):
                signal.signal(number, signal.SIG_IGN)
        case _:
            os.close(int(what))
    return os.getpid()


@app.task(cpu=True)
def found() -> list[object]:
    """Return which timers run, and what is ignored."""
    timers = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
    signals = (signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD)
    return [
        [signal.getitimer(timer)[0] for timer in timers],
        [signal.getsignal(number) is signal.SIG_IGN for number in signals],
        os.getpid(),
    ]


def _connection(ctx: Context) -> str:
    ctx.log_sync("connects")
    return "connected"


@app.task(cpu=True)
def depends_on_what_reports(given: Annotated[str, Depends(_connection)] = "") -> str:
    return given


@app.task(cpu=True)
def leave_a_thread(ctx: Context) -> str:
    """Return while a thread goes on to report."""
    threading.Thread(target=_report_for_ever, args=(ctx,), daemon=True).start()
    return "done"


def _report_for_ever(ctx: Context) -> None:
    while True:
        try:
            ctx.log_sync("still here")
        except EchoMQError:
            return


@app.task(cpu=True)
def wait_beside_groups(path: str) -> None:
    """Say who runs, programs in process groups of their own among them, and never end."""
    programs = [subprocess.Popen(["sleep", "1000"], process_group=0) for _ in range(2)]
    part = Path(path).with_suffix(".part")
    part.write_text(" ".join(str(pid) for pid in (os.getpid(), *(program.pid for program in programs))))
    part.rename(path)
    time.sleep(1000)
