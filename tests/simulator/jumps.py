"""Jumps of the server's clock. They get a deployment of their own, in which every kind of stored time is always in use.

Each *activity* repeats with a known period for as long as it runs, so a stalled one shows, whenever the jump comes.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from random import Random

from echomq import Backoff, Context, EchoMQ, Fail, Limit, MisfirePolicy, RateLimited, Unique, Worker, WorkerOptions
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import EchoMQError
from echomq.testing.server.store import Store
from tests.simulator.history import ClockTrial, History, Problem
from tests.simulator.plan import JUMP_PERIOD, Event, Jump
from tests.simulator.world.kernel import EPOCH, Kernel, Process, current_thread
from tests.simulator.world.network import REPLY_LOSS_RATE, Network
from tests.simulator.world.runtime import virtual_runtime
from tests.simulator.world.server import Server

_QUEUE, _LIMITED, _PAUSED = "default", "limited", "paused"
_RATE = f"1/{JUMP_PERIOD}s"
_BACKLOG = 30
_REPLACING = ("kill", "deploy")
_OPTIONS = WorkerOptions(
    max_crashes=99,  # After two kills, the job that never ends would be a suspect, and have its worker to itself.
    cleanup_interval=10,
    report_interval=30,
    maintenance_interval=5,
    concurrency=20,
    shutdown_timeout=1,
)


def plan_jump(random: Random) -> Jump:
    """Return a jump in either direction, which is taken back at once, after a while or never."""
    seconds = random.choice((1, 1, 1, -1)) * random.choice((3600, 86_400, 40 * 86_400))
    kills = random.random() < 0.4
    # Leases are only corrected for a jump that a worker sees, and it may miss one of three seconds.
    lasts = random.choice((0, 30, 60) if kills or seconds < 0 else (0, 3, 30, 60))
    return Jump(round(random.uniform(5, 25), 3), seconds, lasts, kills)


def plan_faults(random: Random, jump: Jump, kinds: Sequence[str]) -> list[Event]:
    """Return faults around the moments at which the clock changes, and at which workers notice that."""
    return [
        Event(
            round(random.choice((0, jump.lasts)) + random.uniform(-4, 8), 3),
            kind,
            seconds=random.choice((1, 5)),
            worker=random.randrange(2),
        )
        for kind in random.sample(kinds, random.randint(0, 3))
    ]


class JumpSimulation:
    """Runs the activities through one jump, and adds a `ClockTrial` to the history."""

    def __init__(self, history: History, jump: Jump) -> None:
        self._history, self._jump, self._kernel = history, jump, Kernel()
        self._random = Random(history.plan.seed)
        self._server = Server(self._kernel, self._report, None, Store(0))
        self._network = Network(self._kernel, self._server, self._random, history.plan.latency)
        self._trial = history.add(ClockTrial(start=jump.at, jump=jump))
        self._slots: dict[int, Process] = {}
        self._workers: dict[Process, Worker] = {}
        self._lease_holder: Process | None = None
        self._turns: dict[tuple[str, int], str] = {}
        self._clock_checks: dict[str, list[float]] = {}
        self._server.after_script = self._record_reap

    def run(self) -> None:
        with virtual_runtime(self._network, self._random, self._log):
            self._kernel.run(self._kernel.spawn(Process("operator"), lambda: asyncio.run(self._direct())))

    def _report(self, text: str) -> None:
        self._history.add(Problem(start=self._kernel.now, text=text))

    def _log(self, record: logging.LogRecord) -> None:
        if "report this bug" in record.getMessage():
            self._report(logging.Formatter().format(record))

    def _record(self, activity: str) -> None:
        self._trial.times.setdefault(activity, []).append(self._kernel.now)

    def _record_reap(self, now: float, process: str, transition: str) -> None:
        if transition == "check_clock":
            self._clock_checks.setdefault(process, []).append(now)
        elif transition == "reap":
            checks = self._clock_checks.get(process, [0])
            self._trial.reaps.append((checks[0], checks[-1], now))

    def _create_app(self) -> EchoMQ:
        app = EchoMQ("unix:///simulated", retention={"*": {"failed": 1800}})

        async def run(activity: str) -> None:
            self._record(activity)
            match activity:
                case "retry":
                    raise OSError
                case "key pause":
                    raise RateLimited(JUMP_PERIOD, scope="key", max_pauses=99)
                case "dead":
                    raise Fail("It has to be kept.")
                case "lease":
                    self._lease_holder = current_thread().process
                    await asyncio.Event().wait()

        async def nap(ctx: Context) -> None:
            for index in range(_BACKLOG):
                await ctx.astep(f"step{index}", run, "sleep")
                await ctx.asleep(f"sleep{index}", JUMP_PERIOD)

        app.task(name="plain", max_attempts=99, backoff=Backoff.fixed(JUMP_PERIOD))(run)
        app.task(name="task_rate", limit=Limit(rate=_RATE))(run)
        app.task(name="quota", limit=Limit(quota=[_RATE]))(run)
        app.task(name="unique", unique=Unique(period=JUMP_PERIOD))(run)
        app.task(name="keyed", limit=Limit(concurrency=2, key="activity"))(run)
        app.task(name="nap")(nap)
        self._add_repeating_task(app)
        self._add_tick_task(app)
        return app

    def _add_repeating_task(self, app: EchoMQ) -> None:
        @app.task(name="repeat", max_attempts=99, backoff=Backoff.fixed(JUMP_PERIOD))
        async def repeat(ctx: Context, activity: str, turn: int = 0) -> None:
            if self._turns.setdefault((activity, turn), str(ctx.job_id)) != str(ctx.job_id):
                return  # A fault made the job before it run twice.
            self._record(activity)
            match activity:
                case "delay":
                    await repeat.options(delay=JUMP_PERIOD).aenqueue(activity, turn + 1)
                case "queue pause":
                    await app.ajobs(_PAUSED).pause_for(duration_ms=JUMP_PERIOD * 1000)
                    await repeat.options(queue=_PAUSED).aenqueue(activity, turn + 1)
                case "lane pause":
                    await app.alanes(_QUEUE).pause_for("paused", duration_ms=JUMP_PERIOD * 1000)
                    await repeat.options(lane="paused").aenqueue(activity, turn + 1)

    def _add_tick_task(self, app: EchoMQ) -> None:
        @app.task(name="tick")
        async def tick(ctx: Context, schedule: str) -> None:
            self._record(schedule)
            assert ctx.scheduled_at is not None
            time = ctx.scheduled_at.timestamp() - EPOCH
            self._trial.ticks.append((schedule, time, str(ctx.job_id), ctx.idempotency_key("step")))

    def _start_worker(self, slot: int, delay: float = 0) -> None:
        self._slots[slot] = process = Process(f"worker{len(self._workers)}", frozen_until=self._kernel.now + delay)
        self._workers[process] = worker = Worker(self._create_app(), [_QUEUE, _LIMITED, _PAUSED], options=_OPTIONS)
        self._kernel.spawn(process, lambda: asyncio.run(worker.arun(ctrl_c_raises=False)))

    def _end_worker(self, process: Process, *, kills: bool) -> None:
        if process is self._lease_holder:
            self._lease_holder = None
            self._trial.lost_runs += 1
        if kills:
            self._network.kill(process)
        else:
            self._workers[process].shut_down(ShutdownPhase.GRACEFUL)

    def _inject(self, fault: Event) -> None:
        end = self._kernel.now + fault.seconds
        slot = 0 if fault.do in _REPLACING else (fault.worker or 0) % len(self._slots)
        process, routes = self._slots[slot], self._network.routes
        match fault.do:
            case "kill" | "deploy":
                self._end_worker(process, kills=fault.do == "kill")
                self._start_worker(slot, fault.seconds if fault.do == "kill" else 0)
            case "freeze":
                process.frozen_until = max(process.frozen_until, end)
            case "partition":
                routes[process].silent_until = end
            case "lose_replies":
                routes[process].lose_reply = lambda: self._kernel.now < end and self._random.random() < REPLY_LOSS_RATE
            case "outage":
                self._server.flush_scripts()
                for each in routes:
                    self._network.cut_off(each, end)
            case "full":
                self._server.full_until = end
            case "evict":
                self._server.evict(lambda: True)
            case _:
                raise ValueError(fault.do)

    async def _add_old_schedule(self) -> None:
        """Have a schedule catch up on the last hour, so that a clock that goes back meets ticks that have fired."""
        self._server.clock_offset = -3660
        async with self._create_app() as app:
            tick = app.registry.get("tick")
            await app.aschedule("old", tick.message("old"), every=60, misfire=MisfirePolicy.all(max_catch_up=61))
        self._server.clock_offset = 0

    async def _start_activities(self, app: EchoMQ) -> None:
        plain = app.registry.get("plain")
        await app.ajobs(_LIMITED).set_limits(rate=_RATE)
        await app.alanes(_QUEUE).set_limits("limited", rate=_RATE)
        for _ in range(_BACKLOG):
            await plain.options(queue=_LIMITED).aenqueue("queue rate")
            await plain.options(lane="limited").aenqueue("lane rate")
            await app.registry.get("task_rate").aenqueue("task rate")
            await app.registry.get("quota").aenqueue("quota")
        await app.registry.get("keyed").aenqueue_many([("key pause",)] * 3)
        await plain.aenqueue("retry")
        await plain.aenqueue("lease")
        for activity in ("delay", "queue pause", "lane pause"):
            await app.registry.get("repeat").aenqueue(activity)
        await app.registry.get("nap").aenqueue()
        await app.aschedule("interval", app.registry.get("tick").message("interval"), every=JUMP_PERIOD)
        await app.aschedule("cron", app.registry.get("tick").message("cron"), cron="* * * * *")
        date = SYSTEM_CLOCK.now() + timedelta(seconds=max(self._jump.seconds, 0) + 600)
        await plain.options(at=date).aenqueue("date")

    async def _poll(self, app: EchoMQ) -> None:
        """Repeat the activities that a client drives."""
        while True:
            with suppress(EchoMQError):  # An error that persists shows as a stall.
                await app.registry.get("unique").aenqueue("unique")
                if not await app.ashared().reserve_permit("permit", _RATE, max_wait=0):
                    self._record("shared rate")
                if (await app.ashared().campaign("election", f"at{self._kernel.now:.0f}", ttl=JUMP_PERIOD)).is_new:
                    self._record("election")
            await asyncio.sleep(4)

    async def _direct(self) -> None:
        await self._add_old_schedule()
        app, jump, trial = self._create_app(), self._jump, self._trial
        await self._start_activities(app)
        plain = app.registry.get("plain")
        dead = await plain.aenqueue("dead")
        await plain.node("workflow").aenqueue()
        polling = asyncio.create_task(self._poll(app))
        self._start_worker(0)
        await asyncio.sleep(2)
        if jump.kills or any(fault.do in _REPLACING for fault in jump.faults):
            self._start_worker(1)  # Only a worker that has run before a jump can distinguish it from a constant skew.
        for fault in jump.faults:
            asyncio.get_running_loop().call_later(jump.at + fault.at, self._inject, fault)
        await asyncio.sleep(jump.at)
        self._server.clock_offset = jump.seconds
        await asyncio.sleep(jump.lasts)
        if jump.kills:
            self._end_worker(self._slots[0], kills=True)
        self._server.clock_offset = 0 if jump.lasts else jump.seconds
        trial.start = self._kernel.now
        await asyncio.sleep(150)
        trial.end = self._kernel.now
        trial.findings = [finding.code for finding in await app.ainspector().health(_QUEUE)]
        has_workflow = bool((await app.aworkflows(_QUEUE).list()).workflows)
        trial.has_records = has_workflow and (await dead.astatus()).state == "dead"
        polling.cancel()
        with suppress(asyncio.CancelledError):
            await polling
