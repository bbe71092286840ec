"""Runs jobs that do not all fit at once, and checks that only the job that never fits is dead. Sizes are in MiB."""

import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import echomq
from echomq import JobState
from tests.chaos.clients import Worker
from tests.chaos.deploy.events import Event, Running, Started, Step, open_history
from tests.chaos.memory.application import Work, create_app
from tests.support.memory import MIB, REPORTED_LIMIT, create_cgroup, kill_at_limit
from tests.support.servers import valkey_server

_MODEL = 120
_IDLE_PROCESS = 45  # A supervisor, a worker process, a task process and a fork server each take less.
_JOBS = 10
_NEVER_FITS = 0  # The number of that job.
_PATIENCE_S = 120
_POLL_S = 0.1
_SITECUSTOMIZE = f"""{REPORTED_LIMIT}
if "-c" in sys.orig_argv and any(each.endswith(":app") for each in sys.orig_argv):
    from echomq.supervisor import supervisor

    # After several crashes in a row, the supervisor would wait up to 30 seconds before each restart.
    supervisor._MAX_RESTART_DELAY_MS = supervisor._INITIAL_RESTART_DELAY_MS
"""


def run_memory(seed: int, directory: Path, *, module: str | None, source: Path | None = None) -> dict[str, str]:
    """Run once, and return the broken guarantees. The arguments are those of `run_deploy`."""
    rng, history = random.Random(seed), open_history(directory)
    processes, is_preloaded, room = rng.choice([1, 1, 2, 3]), rng.random() < 0.5, rng.randint(150, 300)
    # An idle command has a supervisor, and worker processes with one task process each, which enters the lifespan too.
    models, fork_servers = (1, 1) if is_preloaded else (2 * processes, processes)
    limit = room + _MODEL * models + _IDLE_PROCESS * (1 + 2 * processes + fork_servers)
    max_crashes = rng.randint(1, 3)  # A low limit gets more jobs to the run after which a kill is final.
    flags = [f"--max-crashes={max_crashes}"]
    flags += [] if processes == 1 else [f"--processes={processes}", f"--process-pool-size={processes}"]
    flags += ["--preload"] * is_preloaded + [f"--max-memory={_MODEL + room}M"] * (rng.random() < 0.5)
    environment = {"CHAOS_IMPORTED_MODEL" if is_preloaded else "CHAOS_LIFESPAN_MODEL": str(_MODEL)}
    environment |= {"CGROUP_DIR": create_cgroup(directory, limit * MIB)} if rng.random() < 0.5 else {}
    history.append(Step(f"limit of {limit} MiB, {flags}, {environment}"))
    jobs = [Work(number, rng.randint(10, room), rng.randint(2, 10) / 10) for number in range(1, _JOBS + 1)]
    jobs.insert(rng.randrange(_JOBS), Work(_NEVER_FITS, limit, 3600))
    starts_before_signal = rng.randrange(len(jobs) + max_crashes)

    with ExitStack() as stack:
        server = stack.enter_context(valkey_server(*(["--loadmodule", module] if module else []), exclusive=True))
        app, tasks = create_app(server.url)
        stack.enter_context(app)
        worker = _start_worker(directory, flags, {**environment, "CHAOS_URL": server.url}, source)
        stack.callback(worker.kill)
        if not _poll(lambda: worker.log.exists() and worker.log.read_text().count(") started") >= processes):
            return {"not serving": "the worker did not start"}
        killer = stack.enter_context(kill_at_limit(worker.processes()[0].pid, limit * MIB))
        handles: dict[int, Any] = {}
        for job in jobs:
            kind, options = rng.choice(list(tasks)), rng.choice([{"max_attempts": 2}, {"max_attempts": 3}, {}])
            history.append(Step(f"enqueue {job} as {kind} with {options}"))
            handles[job.number] = tasks[kind].options(**options).enqueue(job)

        def have_finished() -> bool:
            return all(handle.status().state in (JobState.COMPLETED, JobState.DEAD) for handle in handles.values())

        _poll(lambda: len(_starts(history.read())) >= starts_before_signal or have_finished())
        old_processes = worker.processes()[1:]
        history.append(Step("USR2"))
        worker.send_signal(signal.SIGUSR2, tree=False)
        _poll(have_finished)
        history.append(Step(f"killed {killer.killed}"))
        statuses = {number: handle.status() for number, handle in handles.items()}
        violations = dict(_check(history.read(), statuses, max_crashes))
        if not _poll(lambda: set(old_processes).isdisjoint(worker.processes())):
            violations["not replaced"] = f"{set(old_processes).intersection(worker.processes())} outlived SIGUSR2"
        probes = [task.enqueue(Work(-number, 1, 0)) for number, task in enumerate(tasks.values(), start=1)]
        if not _poll(lambda: all(probe.status().state is JobState.COMPLETED for probe in probes)):
            violations["not serving"] = "new jobs did not complete at the end"
        return violations


def _start_worker(directory: Path, flags: Sequence[str], environment: dict[str, str], source: Path | None) -> Worker:
    """Start the command in a new interpreter, which a `source` brings about, so that it imports `sitecustomize`."""
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE)
    path = f"{directory}:{Path(__file__).parents[3]}"
    arguments = ["tests.chaos.memory.application:app", "--queues=default,processes", *flags]
    environment = {**environment, "CHAOS_DIRECTORY": str(directory), "PYTHONPATH": path}
    return Worker("worker", directory, arguments, environment, source=source or Path(echomq.__file__).parents[1])


def _poll(condition: Callable[[], bool]) -> bool:
    """Return whether a condition came to hold in time. This counts rounds, so a slow machine gets more time."""
    for _ in range(round(_PATIENCE_S / _POLL_S)):
        if condition():
            return True
        time.sleep(_POLL_S)
    return False


def _starts(events: Sequence[Event]) -> list[tuple[int, Started]]:
    return [(position, event) for position, event in enumerate(events) if isinstance(event, Started)]


def _check(events: Sequence[Event], statuses: dict[int, Any], max_crashes: int) -> Iterator[tuple[str, str]]:
    last_seen = {event.attempt: position for position, event in enumerate(events) if isinstance(event, Running)}
    for number, status in statuses.items():
        if status.state is not (JobState.DEAD if number == _NEVER_FITS else JobState.COMPLETED):
            yield f"job is {status.state.value}", f"job {number}: {status}"
        starts = [(position, start.attempt) for position, start in _starts(events) if start.job == number]
        for (_, earlier), (position, later) in pairwise(starts):
            if last_seen.get(earlier, 0) > position:  # A dead process records nothing.
                yield "attempts overlapped", f"job {number}: {earlier} and {later}"
        # After `max_crashes` kills that other jobs may have caused, a job gets one run with the whole command.
        if len(starts) > max_crashes + 1:
            yield "too many starts", f"job {number} started {len(starts)} times"
