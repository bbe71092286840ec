"""A deploy run: two workers under load, a rolling deploy, and a few more steps that the seed chooses.

Long jobs run until a step lets them finish, so what they overlap with does not depend on the speed of the machine.
"""

import random
import signal
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.chaos.clients import Worker, producer_log
from tests.chaos.deploy.checker import check, find_missing_ticks
from tests.chaos.deploy.events import LIMITED_QUEUE, MAX_CRASHES, Behavior, Deploying, Job, Kind, Step
from tests.chaos.deploy.fleet import CONCURRENCY, SHUTDOWN_TIMEOUT_S, AbortedError, Fleet

_RANDOM_STEPS = 3
_CANCEL_TIMEOUT_S = 2  # The worker's default.
_IN_PROCESS: Sequence[Kind] = ("thread", "coroutine")
_LONG_JOBS: Sequence[tuple[Kind, Behavior]] = (
    ("default", "hold"),
    ("default", "ignore-cancel"),
    ("default", "program"),
    ("thread", "hold"),
    ("thread", "ignore-cancel"),
    ("thread", "program"),
    ("timed", "hold"),
    ("timed", "program"),
    ("coroutine", "hold"),
    ("coroutine", "hold"),
    ("process", "hold"),
)


def run_deploy(
    seed: int, directory: Path, *, module: str | None, steps: Sequence[str] = (), source: Path | None = None
) -> dict[str, str]:
    """Run once, writing the history and logs to an existing directory, and return the broken guarantees.

    Args:
        seed: Chooses the steps and their jobs. It does not fix the timing.
        directory: Where to write.
        module: The native module for the server to load.
        steps: The steps to run instead of random ones.
        source: A directory with another `echomq` package for the workers.
    """
    rng = random.Random(seed)
    plan = ["deploy", *rng.sample(list(STEPS), _RANDOM_STEPS)]
    rng.shuffle(plan)
    with producer_log(directory / "driver.log"), ExitStack() as stack:
        fleet = Fleet(stack, directory, seed, module, source)
        with suppress(AbortedError):
            fleet.version = rng.choice([1, 2])  # From version 2, a deploy is a rollback.
            fleet.start_worker()
            fleet.start_worker()
            fleet.wait_for_workers()
            fleet.create_runtime_schedule()
            fleet.has_load = True
            fleet.expect_declarations()
            for name in steps or plan:
                fleet.history.append(Step(name))
                STEPS[name](fleet, rng)
            fleet.drain()
            fleet.poll(lambda: not find_missing_ticks(fleet.history.read()))
        return check(fleet.history.events)  # As last read, because the schedules go on.


def deploy(fleet: Fleet, rng: random.Random) -> None:
    """Replace the workers with the other version, one by one. Sometimes roll back halfway."""
    jobs = _start_long_jobs(fleet, rng)
    fleet.history.append(Deploying())
    fleet.version = 3 - fleet.version
    first, second = fleet.workers
    _replace(fleet, rng, first)
    if rng.random() < 0.25:
        fleet.history.append(Step("roll back"))
        fleet.version, second = 3 - fleet.version, fleet.workers[-1]
    _replace(fleet, rng, second)
    fleet.let_finish(jobs)
    fleet.expect_declarations()
    fleet.wait_for_jobs(list(jobs))


def stop(fleet: Fleet, rng: random.Random) -> None:
    """Stop a busy command, or only its worker process, which the supervisor then replaces."""
    jobs = _start_long_jobs(fleet, rng)
    worker = next(iter(jobs.values()))
    if rng.random() < 0.6:
        _replace(fleet, rng, worker)
        _finish(fleet, list(jobs))
    else:
        fleet.history.append(Step(f"SIGTERM to the worker process of {worker.name}"))
        pids = fleet.started_pids(worker)
        worker.processes()[1].terminate()
        _outlast_recycling(fleet, worker, pids, list(jobs))


def exceed_memory(fleet: Fleet, rng: random.Random) -> None:
    """Have a long job exceed the memory limit of its worker process."""
    jobs = _start_long_jobs(fleet, rng)
    pids = {worker: fleet.started_pids(worker) for worker in fleet.workers}
    [(job, worker)] = fleet.expect_starts([fleet.enqueue("thread", "allocate", max_attempts=2)]).items()
    _outlast_recycling(fleet, worker, pids[worker], [*jobs, job])


def recycle(fleet: Fleet, rng: random.Random) -> None:
    """Ask a busy command for the stacks of its jobs, and to replace its worker process."""
    jobs = _start_long_jobs(fleet, rng)
    worker = next(iter(jobs.values()))
    pids = fleet.started_pids(worker)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        worker.processes()[0].send_signal(number)
    _outlast_recycling(fleet, worker, pids, list(jobs))


def hang(fleet: Fleet, rng: random.Random) -> None:
    """Have a thread block beyond its hard timeout, so that its process is replaced more often than it may crash."""
    jobs = _start_long_jobs(fleet, rng)
    with fleet.fault("stop", fleet.workers):
        job = fleet.enqueue("thread", "hang", max_attempts=MAX_CRASHES + 1)
        fleet.pause(1 + _CANCEL_TIMEOUT_S + SHUTDOWN_TIMEOUT_S)
        _finish(fleet, list(jobs))
        fleet.wait_for_jobs([job])
        fleet.wait_for_workers()


def time_out(fleet: Fleet, rng: random.Random) -> None:
    """Have a job poll forever, twice. Its timeout must hold while long jobs go on, and must not disturb them."""
    jobs = _start_long_jobs(fleet, rng)
    fleet.wait_for_jobs([fleet.enqueue(rng.choice(["default", "timed"]), "hang", max_attempts=2)])
    _finish(fleet, list(jobs))


def crash(fleet: Fleet, rng: random.Random) -> None:
    """Enqueue a job that segfaults, among long and short healthy ones."""
    # More than one worker can hold, so the crash is sure to hit some.
    jobs = [fleet.enqueue(rng.choice(_IN_PROCESS), "hold", max_attempts=2 - n % 2) for n in range(CONCURRENCY + 1)]
    fleet.expect_starts(jobs)
    with fleet.fault("crash", fleet.workers):
        for _ in range(5):
            fleet.enqueue("coroutine", max_attempts=rng.choice([1, 20]))
        culprit = fleet.enqueue(
            rng.choice([*_IN_PROCESS, "default", "batch", "process", "timed"]),
            "crash",
            max_attempts=rng.choice([1, 20]),
        )
        for _ in range(4):
            fleet.enqueue(rng.choice(["default", "thread"]), max_attempts=rng.choice([1, 20]))
        fleet.expect_starts([culprit])
        _finish(fleet, fleet.unfinished_jobs())
        fleet.wait_for_workers()


def fill_and_kill(fleet: Fleet, rng: random.Random) -> None:
    """Fill one worker, expect the other to start everything else, and send SIGKILL to the full one.

    No job can be just about to start in a full worker, so the checker knows exactly which ones may lose an attempt.
    """
    kinds: list[Kind] = rng.choices([*_IN_PROCESS, "timed", "default"], k=2 * CONCURRENCY - 1)
    jobs = fleet.expect_starts([fleet.enqueue(kind, "hold", max_attempts=rng.choice([1, 20])) for kind in kinds])
    full = max(fleet.workers, key=list(jobs.values()).count)
    waiting = [
        fleet.enqueue(rng.choice([*_IN_PROCESS, "default", "batch"]), queue="other", max_attempts=1) for _ in range(8)
    ]
    waiting += [fleet.enqueue("coroutine", queue=LIMITED_QUEUE, max_attempts=1) for _ in range(6)]
    if rng.random() < 0.5:
        fleet.let_finish(job for job, worker in jobs.items() if worker is not full)
        fleet.expect_starts(waiting)
        fleet.wait_for_jobs([job for job in fleet.unfinished_jobs() if jobs.get(job) is not full])
    with fleet.fault("kill", [full]):
        if rng.random() < 0.6:
            fleet.history.append(Step(f"SIGKILL to all of {full.name}"))
            full.kill()
            fleet.remove_worker(full)
            fleet.start_worker()
        else:
            fleet.history.append(Step(f"SIGKILL to the worker process of {full.name}"))
            process = full.processes()[1]
            process.kill()
            fleet.wait(lambda: not process.is_running(), "the killed process to exit")
    _finish(fleet, fleet.unfinished_jobs())
    fleet.wait_for_workers()


def cancel_and_retry(fleet: Fleet, rng: random.Random) -> None:
    """Cancel running jobs, and retry each as soon as it is shown as cancelled."""
    jobs = list(_start_long_jobs(fleet, rng))
    jobs += fleet.expect_starts([fleet.enqueue(rng.choice(["default", "thread"]), "ignore-cancel")])
    for job in jobs:
        fleet.cancel(job)
    fleet.poll(lambda: fleet.retry_dead(jobs), 2 * _CANCEL_TIMEOUT_S + 1)
    _finish(fleet, jobs)
    fleet.retry_dead(jobs)
    fleet.wait_for_jobs(jobs)


def restart_server(fleet: Fleet, rng: random.Random) -> None:
    """Restart the server without its data."""
    jobs = _start_long_jobs(fleet, rng)
    fleet.restart_server()
    fleet.create_runtime_schedule()
    fleet.let_finish(jobs)
    fleet.expect_declarations()


STEPS: dict[str, Callable[[Fleet, random.Random], None]] = {
    "deploy": deploy,
    "stop": stop,
    "memory": exceed_memory,
    "recycle": recycle,
    "hang": hang,
    "timeout": time_out,
    "crash": crash,
    "kill": fill_and_kill,
    "cancel": cancel_and_retry,
    "restart": restart_server,
}


def _start_long_jobs(fleet: Fleet, rng: random.Random) -> dict[Job, Worker]:
    """Start a job that must not start twice, and two whose next start shows whether a stop has used an attempt."""
    choices = zip(rng.sample(_LONG_JOBS, 3), rng.sample([1, 2, 20], 3), strict=True)
    return fleet.expect_starts([fleet.enqueue(*choice, max_attempts=attempts) for choice, attempts in choices])


def _finish(fleet: Fleet, jobs: Sequence[Job]) -> None:
    fleet.let_finish(jobs)
    fleet.wait_for_jobs(jobs)


def _replace(fleet: Fleet, rng: random.Random, worker: Worker) -> None:
    """Start a command and stop another, in either order, with one of the ways in which platforms send signals."""
    starts_first = rng.random() < 0.5
    number = rng.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
    targets = rng.choice([["supervisor"], ["tree"], ["tree", "supervisor"]])  # A launcher forwards it once more.
    if starts_first:
        fleet.start_worker()
        fleet.wait_for_workers()
    fleet.history.append(Step(f"{number.name} to the {' and the '.join(targets)} of {worker.name}"))
    with fleet.fault("stop", [worker]):
        for target in targets:
            worker.send_signal(number, tree=target == "tree")
            fleet.pause(0.3)
        if not starts_first:
            fleet.start_worker()
        fleet.remove_worker(worker)
    fleet.wait_for_workers()


def _outlast_recycling(fleet: Fleet, worker: Worker, old_pids: set[int], jobs: Sequence[Job]) -> None:
    """Keep jobs running until a replacement has started, and for longer than a shutdown would let them."""
    fleet.wait(lambda: fleet.started_pids(worker) - old_pids, f"a replacement process of {worker.name}")
    fleet.pause(2 * SHUTDOWN_TIMEOUT_S)
    _finish(fleet, jobs)
    fleet.wait_for_workers()
