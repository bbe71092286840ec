"""Workers with default settings on many queues, in virtual time. Used by tests, budgets and `bench/fleet.py`."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random

from echomq import EchoMQ, Limit, Middleware, Task, Worker, WorkerOptions
from tests.simulator.world.kernel import Kernel, Process, current_thread
from tests.simulator.world.network import Network
from tests.simulator.world.runtime import deferred_collection, virtual_runtime
from tests.simulator.world.server import CountingServer

Sleep = Task[[float], None]

_URL = "unix:///simulated"
_LATENCY = 0.001
_MAX_EVENTS = 100_000_000
OPTIONS = WorkerOptions(failover_grace=60)  # The default for a server on a network.


def create_app(
    url: str,
    queues: int,
    around_job: Callable[[], AbstractContextManager[None]] = nullcontext,
    limit: Limit | None = None,
) -> tuple[EchoMQ, list[Sleep]]:
    """Return an application with one task per queue."""

    async def sleep(seconds: float) -> None:
        with around_job():
            await asyncio.sleep(seconds)

    app = EchoMQ(url)
    return app, [app.task(name=f"q{index}", queue=f"q{index}", limit=limit)(sleep) for index in range(queues)]


def create_worker(app: EchoMQ, *middleware: Middleware) -> Worker:
    for each in middleware:
        app.add_middleware(each)
    return Worker(app, options=OPTIONS)


async def produce(tasks: list[Sleep], *, rate: float, seconds: float) -> int:
    """Enqueue jobs of 50 ms at random times on random queues, and return their number."""
    loop, random, count = asyncio.get_running_loop(), Random(1), round(rate * seconds)
    start = loop.time()
    async with asyncio.TaskGroup() as enqueues:
        for offset in sorted(random.uniform(0, seconds) for _ in range(count)):
            await asyncio.sleep(start + offset - loop.time())
            enqueues.create_task(random.choice(tasks).aenqueue(0.05))
    await asyncio.sleep(0.1)  # The last job finishes.
    return count


class Fleet:
    """A server, its workers and the caller, which is the producer.

    Attributes:
        starts: The time and process of each attempt.
        running: The number of attempts that have started and not returned.
        finished: The number of attempts that have returned, by their length in seconds, to two decimal places.
    """

    app: EchoMQ
    tasks: list[Sleep]

    def __init__(self, queues: int, limit: Limit | None = None) -> None:
        self.kernel = Kernel()
        self._errors: list[str] = []
        self.server = CountingServer(self.kernel, self._errors.append)
        self.workers: list[Process] = []
        self.starts: list[tuple[float, Process]] = []
        self.running = 0
        self.finished = Counter[float]()
        self._queues = queues
        self._limit = limit
        self._random = Random(1)
        self._network = Network(self.kernel, self.server, self._random, _LATENCY)
        self._producer = Process("producer")

    def run[T](self, scenario: Callable[["Fleet"], Awaitable[T]]) -> T:
        results = []

        async def main() -> None:
            self.app, self.tasks = create_app(_URL, self._queues, limit=self._limit)
            results.append(await scenario(self))

        with virtual_runtime(self._network, self._random, lambda _: None):
            self.kernel.run(self.kernel.spawn(self._producer, lambda: asyncio.run(main())), _MAX_EVENTS)
        assert not self._errors, self._errors[0]
        return results[0]

    async def start_workers(self, count: int, create: Callable[[EchoMQ], Worker] = create_worker) -> None:
        """Start workers in the course of two seconds, and let them settle."""

        def serve() -> None:
            app, _ = create_app(_URL, self._queues, self._record_job, self._limit)
            asyncio.run(create(app).arun(ctrl_c_raises=False))

        for _ in range(count):
            self.workers.append(Process(f"worker{len(self.workers)}"))
            self.kernel.spawn(self.workers[-1], serve)
            await asyncio.sleep(2 / count)
        await asyncio.sleep(2)

    @contextmanager
    def _record_job(self) -> Iterator[None]:
        self.starts.append((self.kernel.now, current_thread().process))
        self.running += 1
        started_at = self.kernel.now
        yield
        self.finished[round(self.kernel.now - started_at, 2)] += 1
        self.running -= 1

    def kill(self, process: Process) -> None:
        self._network.kill(process)

    def restart_server(self) -> None:
        """Refuse connections for a second. The data stays, and the scripts do not."""
        self.server.flush_scripts()
        for process in (self._producer, *self.workers):
            self._network.cut_off(process, self.kernel.now + 1)

    def reset_counts(self) -> None:
        self.server.calls.clear()
        self.server.commands.clear()


def run_fleet[T](queues: int, scenario: Callable[[Fleet], Awaitable[T]], limit: Limit | None = None) -> T:
    with deferred_collection():
        return Fleet(queues, limit).run(scenario)
