"""The supervisor, which starts, watches and replaces the worker processes.

The supervisor acts on signals, and replaces a process that exits, reaches a limit or runs outdated code. It never
imports the application, so no task can block it. A credentials callback is user code too, so worker processes call the
callback and send the result to the supervisor.

The *command* is the supervisor together with all of its processes. Each worker process has a *number*, from 1, which
its replacement inherits. `_keep_running` runs once for each number, and is the place to start reading. For example,
after SIGUSR2 it starts a new process 1 while the old process 1 still serves. When the new process is ready, the old
process *drains*: it takes no more jobs, finishes its running jobs and exits.

- A *retired* process was taken out of service on purpose, as opposed to exiting unexpectedly.
- A *suspect* is a job that may have crashed a process. It runs alone, so that the next crash identifies it. The
  suspect gets the *whole command*, and all other processes stay idle.
- *Room* is enough free memory for another process.
- A *release* is one deployed version of the application.

An operator can pause, resize, drain or stop the command remotely. All of its processes receive those requests under one
control id. The supervisor remembers the resulting `DesiredState`, so that every later process starts in that state.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec

from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.event_loop import in_background, run_in_thread, wait_event, wait_for_any
from echomq._utils.signals import (
    CONTROL_SIGNALS,
    STACK_SIGNALS,
    STOP_SIGNALS,
    InterruptCounter,
    block_signals,
    respect_nohup,
    unblock_signals,
)
from echomq.engine.worker.job_table import WORK_LOCK_OFFSET, create_anonymous_file
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.engine.worker.siblings.table import SiblingTable
from echomq.errors import EmbeddedServerError, ValidationError
from echomq.features.admin.workers.control import REPLACEMENT_HINT, DesiredState, ReportedControl
from echomq.features.task_processes.debugging import describe_crash
from echomq.features.task_processes.subprocesses import current_directory, describe_exit
from echomq.supervisor import memory
from echomq.supervisor.child import ChildProcess, ProcessState
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.control import Handover, TimedOutJob
from echomq.supervisor.exit import REASON_OPERATOR, REASON_SIGNAL, ExitReport, WorkerExitCode
from echomq.supervisor.health import HealthReport, serve_health
from echomq.supervisor.launcher import Launcher
from echomq.supervisor.log_config import LOG
from echomq.supervisor.metrics import MetricsRenderer, serve_metrics
from echomq.supervisor.metrics_report import MetricsAggregator, MetricsReport
from echomq.supervisor.starter import ProcessStarter
from echomq.supervisor.watchdog import Watchdog

if sys.platform != "win32":
    import fcntl

_INITIAL_RESTART_DELAY_MS: Final = 1_000
_MAX_RESTART_DELAY_MS: Final = 30_000
_MAX_FAILED_STARTS: Final = 6  # In a row. The delays between them add up to about half a minute.
_MAX_REAPED_PER_SIGNAL: Final = 1_000
_MAX_SIBLING_ROWS: Final = 4_096  # A process needs several file descriptors, so those run out before the rows do.
_POLL_INTERVAL_S: Final = 0.1
# How long `_hand_over` waits for a process to fail timed-out jobs. After that, they are left to whichever worker next
# recovers expired leases.
_HANDOVER_TIMEOUT_S: Final = 60.0
_ROOM_CHECK_INTERVAL_S: Final = 1.0
_SLOW_START_S: Final = 300  # A replacement that takes longer may be waiting for a lock that the old process holds.


class Supervisor:
    """Keeps `config.processes` worker processes running.

    Args:
        config: The settings.
        launcher: Starts the processes.
        on_report: Receives the report of each process that is replaced, and finally the combined report.
        render_metrics: Formats the metrics of all processes. Required for `config.metrics_port`.

    Raises:
        ValidationError: `--reload` is set but watchfiles is not installed.
    """

    def __init__(
        self,
        config: RuntimeConfig,
        launcher: Launcher,
        on_report: Callable[[ExitReport], None],
        render_metrics: MetricsRenderer | None = None,
    ) -> None:
        if config.reload and find_spec("watchfiles") is None:
            raise ValidationError('--reload requires the "reload" extra. Install it with: pip install watchfiles')
        self._config = config
        self._launcher = launcher
        self._starter = ProcessStarter(launcher, preload=bool(config.preload))
        self._announcement = contextlib.ExitStack()
        self._on_report = on_report
        self._render_metrics = render_metrics
        self._metrics = MetricsAggregator()
        self._children: set[ChildProcess] = set()
        # The processes lock bytes of this file to let a suspect run alone. See `SupervisedCommand`.
        self._lock_fd = create_anonymous_file("echomq-isolation")
        self._launching: set[int] = set()  # The numbers of the processes that wait for the fork server.
        # Shared memory with one row for each worker process, through which the processes share the job slots.
        self._siblings = SiblingTable.create(_MAX_SIBLING_ROWS, capped_queues=len(config.options.queue_concurrency))
        self._siblings.record_kept(config.processes)
        # The timed-out jobs of exited processes, each with the live process that was asked to fail it, if any.
        self._timed_out: dict[TimedOutJob, ChildProcess | None] = {}
        self._control_id = SYSTEM_RANDOM.token_hex(8)
        self._desired = DesiredState()
        self._failed_starts: Counter[int] = Counter()
        self._stopping = asyncio.Event()
        self._out_of_time = asyncio.Event()
        self._is_quiet = False  # Set by SIGTSTP: finish the running jobs, start no more, and wait to be stopped.
        self._interrupts = InterruptCounter()
        self._wakeup = asyncio.Event()  # Cuts restart delays short. Replaced whenever the processes are shut down.
        self._reason: str | None = None  # Stays None if the processes end a burst by themselves.
        self._exit_code = WorkerExitCode.OK
        self._total = ExitReport()
        self._started: set[int] = set()  # The numbers of the processes that have ever been ready.

    async def run(self) -> WorkerExitCode:
        """Run until all processes have exited for good. Call this once, from the main thread."""
        config, loop = self._config, asyncio.get_running_loop()
        signums = respect_nohup(CONTROL_SIGNALS)
        if _is_in_foreground():
            signums.remove(signal.SIGTSTP)  # Ctrl-Z suspends the command, like any other.
        for signum in signums:
            loop.add_signal_handler(signum, self._handle_signal, signal.Signals(signum))
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        unblock_signals()
        self._reap()  # An orphan may have exited before there was a handler.
        reloader = asyncio.create_task(self._reload_on_change()) if config.reload else None
        try:
            async with (
                serve_health(self._get_health, config.health_host, config.health_port),
                serve_metrics(self._get_metrics, config.metrics_host, config.metrics_port, flag="--metrics-port"),
                in_background(self._run_processes()) as running,
            ):
                await wait_for_any(asyncio.wait([running]), self._out_of_time.wait())
        finally:
            self._stopping.set()
            self._announcement.close()
            self._starter.reset()
            if reloader is not None:
                await reloader
            with block_signals():  # A late signal must not change the exit code.
                for signum in signums:
                    loop.remove_signal_handler(signum)
                    signal.signal(signum, signal.SIG_IGN)
        if self._started:
            self._on_report(self._final_report())
        return self._exit_code or (WorkerExitCode.OK if self._total.is_clean else WorkerExitCode.FAILED)

    def _announce_worker(self, embedded_dir: str | None) -> None:
        """Keep the embedded server open to producers while there is no worker process, as during a reload."""
        self._announcement.close()
        if embedded_dir is not None:
            from echomq.embedded import announce_worker  # noqa: PLC0415 - most workers have a URL

            with contextlib.suppress(EmbeddedServerError):  # The worker process has announced itself too.
                self._announcement.enter_context(announce_worker(Path(embedded_dir), is_fallback=False))

    def _final_report(self) -> ExitReport:
        if self._reason is None and self._total.reason:
            return self._total
        return msgspec.structs.replace(self._total, reason=self._reason or "a worker process failed", left=None)

    async def _run_processes(self) -> None:
        """Run `_keep_running` for each process number, and make the periodic checks until all of those calls end."""
        async with contextlib.AsyncExitStack() as stack:
            numbers = range(1, self._config.processes + 1)
            running = {await stack.enter_async_context(in_background(self._keep_running(each))) for each in numbers}
            while running:
                done, running = await asyncio.wait(running, timeout=_POLL_INTERVAL_S)
                for task in done:
                    task.result()
                for child in self._children:
                    child.poll()
                self._hold_back_suspects()
        # After SIGTSTP, wait for a stop signal. If the supervisor exited now, the process manager would restart it.
        if self._is_quiet:
            await self._stopping.wait()

    def _find_room(self, replaced_number: int) -> memory.Room | None:
        """Measure the room for the replacement of process `replaced_number`.

        Returns None if the memory cannot be read. This does not yield to the event loop, so that two replacements
        cannot both count on the same room.
        """
        live = [child for child in self._children if child.state is not ProcessState.EXITED]
        footprints, free_bytes = memory.measure_with_free_bytes({child.pid: child.fork_server_pid for child in live})
        # A process that drains to make room frees its memory for its own replacement, and not for the others.
        in_service = {child.number for child in live if child.state <= ProcessState.REPLACING}
        making_room = self._started - in_service - {replaced_number}
        processes = []
        for child in live:
            # A process that is starting, or that runs beside its predecessor, may not have loaded its models yet.
            is_new = not child.is_retired and (not child.has_started or bool(self._draining(child.number)))
            keeps_place = child.number in making_room
            takes_jobs = child.state <= ProcessState.REPLACING or keeps_place
            processes.append(
                memory.ProcessMemory(
                    footprints[child.pid], takes_jobs, is_new or keeps_place, child.is_fork, child.extra_bytes
                )
            )
        # Also reserve memory for the processes that do not exist yet, but are about to be started or restarted.
        about_to_start = self._launching | (self._started - {child.number for child in live})
        is_fork = self._starter.will_fork
        processes += [memory.ProcessMemory(memory.Footprint(0), is_new=True, is_fork=is_fork)] * len(about_to_start)
        return memory.find_room(
            processes,
            free_bytes=free_bytes,
            max_memory_bytes=self._config.max_memory_bytes or 0,
            is_fork=is_fork,
        )

    def _hold_back_suspects(self) -> None:
        """Keep crash suspects from getting the whole command while a process drains beside its replacement.

        A draining process keeps its memory, such as a loaded model, until it has exited. Together with its replacement,
        the command then uses more memory than usual, which could get a harmless suspect killed and dead-lettered.
        A suspect needs an exclusive lock on the byte at `WORK_LOCK_OFFSET`, so a shared lock here makes it wait.
        """
        live = [child for child in self._children if child.has_started and child.state is not ProcessState.EXITED]
        is_held = False
        for child in live:
            if child.state >= ProcessState.DRAINING and sum(each.number == child.number for each in live) > 1:
                child.record_replaced()
                is_held = True
        with contextlib.suppress(BlockingIOError, PermissionError):  # A suspect already has the command.
            fcntl.lockf(self._lock_fd, fcntl.LOCK_SH | fcntl.LOCK_NB if is_held else fcntl.LOCK_UN, 1, WORK_LOCK_OFFSET)

    @property
    def _needs_processes(self) -> bool:
        return not (self._stopping.is_set() or self._is_out_of_service)

    async def _start_child(self, number: int) -> ChildProcess | None:
        """Return a new process, or None if it is no longer needed by the time that it could start."""
        self._launching.add(number)
        try:
            process = await self._starter.start()
        finally:
            self._launching.remove(number)
        if not self._needs_processes:
            process.discard()
            return None
        try:
            control = ReportedControl(self._control_id, self._desired)
            child = ChildProcess(
                number,
                self._config,
                process,
                siblings=self._siblings,
                lock_fd=self._lock_fd,
                control=control,
                listener=self,
            )
        except OSError:
            process.discard()
            raise
        self._children.add(child)  # Before any await, or `_reap` could mistake it for an orphan.
        for each in self._children:
            each.has_had_siblings |= len(self._children) > 1
        return child

    async def _keep_running(self, number: int) -> None:
        """Keep a process with this number serving until shutdown. Each iteration of the loop starts one process."""
        backoff = ExponentialBackoff(SYSTEM_RANDOM, initial_ms=_INITIAL_RESTART_DELAY_MS, max_ms=_MAX_RESTART_DELAY_MS)
        # The `_supervise` tasks of this number's retired processes, which drain while the loop goes on.
        retired: set[asyncio.Task[None]] = set()
        # What the next process replaces: the latest process that has served, and later ones that were never ready.
        replaced: list[ChildProcess] = []
        while await self._wait_for_room(number, replaced):
            # Take the event before the start, so that a signal or code change during a failing start is not missed.
            wakeup = self._wakeup
            try:
                if (child := await self._start_child(number)) is None:
                    break
            except OSError as error:
                self._report_old_release(f"Worker process {number} could not start")
                await self._retry_start(number, f"Worker process {number} failed to start ({error})", backoff, wakeup)
                continue
            supervising = asyncio.create_task(self._supervise(child))
            await self._wait_for_startup(child)
            has_predecessors = bool(retired)
            # This is where the loop waits while the process serves. Any later state, such as EXITED, ends the wait.
            await child.wait_until(ProcessState.REPLACING)
            replaced = [child] if child.has_started else [*filter(self._children.__contains__, replaced), child]
            if child.is_retired:
                retired.add(supervising)
                supervising.add_done_callback(retired.discard)
                if len(self._draining(number)) > (max_draining := self._config.max_overlapping):
                    # The replacement has to wait until an old process exits. Drain this one now: it may be the first.
                    child.shut_down(ShutdownPhase.DRAINING)
                await self._wait_for_draining(number, max_draining)
                continue
            await supervising
            if not (child.has_finished_burst or self._stopping.is_set()):
                await self._handle_exit(child, backoff, wakeup)
            # The burst (`--burst`: exit when idle) is over, or the command is stopping. An earlier process may still
            # return jobs to the queue, so wait for it, and start another process if one is still wanted.
            elif has_predecessors:
                for predecessor in self._draining(number):
                    await predecessor.wait_until(ProcessState.EXITED)
            else:
                break
        await asyncio.gather(*retired)

    async def _wait_for_startup(self, child: ChildProcess) -> None:
        await wait_for_any(child.wait_until(ProcessState.SERVING), timeout_s=_SLOW_START_S)
        if child.state is ProcessState.STARTING:
            self._report_old_release(f"{child} is still starting after {_SLOW_START_S} seconds")
            await child.wait_until(ProcessState.SERVING)

    async def _wait_for_room(self, number: int, replaced: list[ChildProcess]) -> bool:
        """Wait until a new process fits beside those that it replaces, or until they have exited.

        Without room, the old process has to drain first. Unlike `_wait_for_draining`, this never kills the old process.

        Returns:
            False if no new process is needed any more.
        """
        overdue_at, logged = SYSTEM_CLOCK.monotonic() + self._config.drain_timeout, ""
        while self._needs_processes:
            # Start nothing while a suspect has the whole command, because even an idle interpreter takes memory.
            if any(child.has_whole_command for child in self._children):
                await asyncio.sleep(_POLL_INTERVAL_S)
                continue
            old = self._find_obstacles(replaced)
            if not old or (room := self._find_room(number)) is None or room.is_enough:
                return True
            message = logged
            if old[0].replacement_has_failed:  # The last release that works must not exit.
                message = "%s keeps serving, and the next start has to wait for memory: %s. SIGUSR2 makes it exit first"
            elif self._is_next_to_drain(old[0], is_overdue=SYSTEM_CLOCK.monotonic() > overdue_at):
                message = "%s finishes its jobs before it is replaced, for lack of memory: %s"
                for child in old:
                    child.shut_down(ShutdownPhase.DRAINING)
            if message != logged:
                LOG.warning(logged := message, old[0], room)
            exits = [child.wait_until(ProcessState.EXITED) for child in old]
            await wait_for_any(*exits, timeout_s=_ROOM_CHECK_INTERVAL_S)
        return False

    def _find_obstacles(self, replaced: list[ChildProcess]) -> list[ChildProcess]:
        """Return the processes that have to exit before the memory of the `replaced` ones is free."""
        # With `--preload`, the processes are forks that share one import of the application. That memory is only free
        # for the import of a new release when all of the old forks have exited.
        servers = set() if self._starter.will_fork else {child.fork_server_pid for child in replaced} - {None}
        sharing = [child for child in self._children if child.fork_server_pid in servers and child.is_retired]
        return [child for child in (*replaced, *sharing) if child.state is not ProcessState.EXITED]

    def _is_next_to_drain(self, child: ChildProcess, *, is_overdue: bool) -> bool:
        """Return whether a process should drain now, to make room for its replacement.

        Processes that still serve take turns, so that the command keeps working. A turn ends when the replacement is
        ready. `is_overdue` means that this process has waited `drain_timeout` for its turn, for example because of
        another process's long job. It then drains out of turn.
        """
        if child.state is not ProcessState.REPLACING:
            return True
        others = [other for other in self._children if other.number != child.number]
        serving = {other.number for other in others if other.state in (ProcessState.SERVING, ProcessState.REPLACING)}
        is_starting = bool(self._launching) or any(other.state is ProcessState.STARTING for other in others)
        is_its_turn = not is_starting and serving >= self._started - {child.number}
        return is_its_turn or is_overdue

    def _report_old_release(self, failure: str) -> None:
        """Log an error if old processes go on serving because a new process cannot start."""
        for child in self._children:
            child.replacement_has_failed = True  # The setter ignores this unless the process is REPLACING.
        if any(child.replacement_has_failed for child in self._children):
            LOG.error(
                "%s, so the old process is still serving, with the release that it has loaded. %s",
                failure,
                REPLACEMENT_HINT,
            )

    @property
    def _is_out_of_service(self) -> bool:
        """Whether the processes are not to be replaced, and so may drain for as long as they need."""
        return self._is_quiet or self._desired.is_ending

    def handle_metrics(self, child: ChildProcess, metrics: MetricsReport) -> None:
        """Implement `ChildListener`."""
        self._metrics.update(child, metrics)

    def handle_control(self, state: DesiredState) -> None:
        """Implement `ChildListener`."""
        if state.is_ending or not self._desired.is_ending:  # A slower process may still report an earlier state.
            self._desired = state
        if not state.is_ending:
            return
        if not self._stopping.is_set():
            self._reason = REASON_OPERATOR
        self._shut_down_processes(ShutdownPhase.GRACEFUL if state.stop else ShutdownPhase.DRAINING)

    def _draining(self, number: int) -> list[ChildProcess]:
        """Return the retired processes with this number that are still alive, including any that still serve."""
        children = [child for child in self._children if child.number == number]
        return [child for child in children if child.is_retired and child.state is not ProcessState.EXITED]

    async def _wait_for_draining(self, number: int, limit: int) -> None:
        """Wait until at most `limit` earlier processes are still draining, which bounds the memory used.

        If none exits within `drain_timeout`, all of the draining processes are killed together. Their jobs are then
        retried in a single new process, instead of tying up one new process each.
        """
        timeout_s = self._config.drain_timeout
        while len(draining := self._draining(number)) > limit:
            if limit and self._needs_processes:
                pids = ", ".join(str(child.pid) for child in draining)
                LOG.warning("Reached --max-draining: process %d is replaced when one of pids %s exits", number, pids)
            await wait_for_any(*(child.wait_until(ProcessState.EXITED) for child in draining), timeout_s=timeout_s)
            if len(self._draining(number)) == len(draining) and not self._is_out_of_service:
                for child in draining:
                    child.end_draining()

    async def _supervise(self, child: ChildProcess) -> None:
        """Follow a process until it has exited and its jobs are recovered."""
        with contextlib.closing(child):
            await child.watch()
            self._children.remove(child)
            # Give the process's job slots to the other processes now. `close` frees its row after the recovery.
            self._siblings.exclude(child.position)
            self._metrics.remove(child, child.exit_cause)
            if dump := child.read_crash_dump():
                LOG.error("%s %s", child, describe_crash(child.exit_code, dump))
            elif child.is_retired and child.has_crashed:
                LOG.error("%s %s while shutting down", child, describe_exit(child.exit_code))
            if child.watchdog is None:
                self._collect_report(child)
                return
            async with contextlib.aclosing(child.watchdog):
                try:
                    timed_out = await self._recover_jobs(child, child.watchdog)
                finally:
                    self._collect_report(child)
                if timed_out:
                    await self._hand_over(child.watchdog, timed_out)

    async def _recover_jobs(self, child: ChildProcess, watchdog: Watchdog) -> list[TimedOutJob]:
        """Release the jobs that an exited process leaves behind, except for the timed-out ones, which are returned."""
        if child.has_crashed:
            dump = child.read_crash_dump()
            await watchdog.recover_after_crash(child.exit_code, dump, has_had_siblings=child.has_had_siblings)
            return []
        return await watchdog.recover_jobs()

    async def _hand_over(self, watchdog: Watchdog, timed_out: list[TimedOutJob]) -> None:
        """Ask a live process to fail the timed-out jobs of an exited process, and renew their leases until it has.

        The supervisor cannot fail the jobs itself, because the retry policies and hooks are in the application.
        """
        self._timed_out.update(dict.fromkeys(timed_out))

        async def repeat_until_failed() -> None:
            # The successor may itself be stopped or killed before it gets to them.
            while attempts := await watchdog.renew_remaining():
                for job in timed_out:
                    if (job.job_id, job.token) not in attempts:
                        self._timed_out.pop(job, None)
                successor = next((child for child in self._children if child.state is ProcessState.SERVING), None)
                if successor is not None and (jobs := self._assign_timed_out(successor)):
                    successor.send(Handover(jobs))
                await asyncio.sleep(_POLL_INTERVAL_S)

        async with in_background(repeat_until_failed()) as task:
            await wait_for_any(asyncio.wait([task]), self._stopping.wait(), timeout_s=_HANDOVER_TIMEOUT_S)
        for job in timed_out:
            self._timed_out.pop(job, None)
        await watchdog.abandon_remaining()

    def handle_ready(self, child: ChildProcess) -> None:
        """Implement `ChildListener`."""
        self._announce_worker(child.embedded_dir)
        # A process that was retired while it started replaces nobody. It only needs the reply that it is waiting for.
        if child.is_retired and self._started:
            child.send(Handover([]))
            return
        self._started.add(child.number)
        self._starter.record_ready()
        self._failed_starts.clear()
        for other in self._children:
            other.replacement_has_failed = False
        for predecessor in self._draining(child.number):
            if predecessor is not child:
                predecessor.shut_down(ShutdownPhase.DRAINING, "replaced by a new process")
                self._siblings.exclude(predecessor.position)
        # Lock before the reply below. After the reply, the new process may go idle and so let a suspect start.
        self._hold_back_suspects()
        # A new process fetches no job until it has this message. Otherwise its first job could block it before it has
        # failed the timed-out jobs.
        child.send(Handover(self._assign_timed_out(child)))

    def _assign_timed_out(self, child: ChildProcess) -> list[TimedOutJob]:
        """Assign to `child` the timed-out jobs that no live process has been asked to fail, and return them."""
        jobs = [job for job, assignee in self._timed_out.items() if assignee not in self._children]
        for job in jobs:
            LOG.debug("Handing over timed-out job %s to process %d", job.job_id, child.pid)
            self._timed_out[job] = child
        return jobs

    async def _handle_exit(self, child: ChildProcess, backoff: ExponentialBackoff, wakeup: asyncio.Event) -> None:
        """Decide whether and when to replace a process that exited by itself."""
        code = child.exit_code
        is_replacement = child.number in self._started
        # USAGE means invalid arguments or an invalid application. That is not fatal for a replacement while another
        # process still works.
        is_invalid = code == WorkerExitCode.USAGE and not (is_replacement and self._has_working_process())
        has_failed_to_start = not child.has_started and code != -signal.SIGTERM
        if has_failed_to_start and is_replacement:
            self._report_old_release(f"{child} could not start")
        if has_failed_to_start and not self._config.reload and (is_invalid or not self._started):
            # A replacement would fail in the same way. Exiting lets a deployment notice.
            if code < 0:
                LOG.error("%s %s during startup", child, describe_exit(code))
            self._exit_code = WorkerExitCode.USAGE if code == WorkerExitCode.USAGE else WorkerExitCode.FAILED
            self._stop("startup failed")
        # A process that dies without reporting an error counts toward `_MAX_FAILED_STARTS`. A reported error may be
        # a long outage, so the last branch retries it without a limit.
        elif has_failed_to_start and not child.has_reported_error:
            await self._retry_start(child.number, f"{child} {describe_exit(code)}", backoff, wakeup)
        elif child.was_healthy:
            backoff.reset()
            LOG.info("%s %s; restarting now", child, describe_exit(code))
        else:
            await self._delay_restart(f"{child} {describe_exit(code)}", backoff, wakeup)

    def _has_working_process(self) -> bool:
        """Return whether a process serves or drains. It may hold a port or the memory that a new one needs."""
        return any(child.has_started and child.state is not ProcessState.EXITED for child in self._children)

    async def _retry_start(self, number: int, failure: str, backoff: ExponentialBackoff, wakeup: asyncio.Event) -> None:
        """Wait for the next attempt to start a process, or give up, so that the process manager notices."""
        if not (self._config.reload or self._has_working_process()):
            self._failed_starts[number] += 1
        if self._failed_starts[number] < _MAX_FAILED_STARTS:
            await self._delay_restart(failure, backoff, wakeup)
            return
        directory = self._launcher.release.locate().cwd or current_directory()
        LOG.error("%s; shutting down after %d failed starts in %s", failure, _MAX_FAILED_STARTS, directory)
        self._exit_code = WorkerExitCode.FAILED
        self._stop(f"cannot start a worker process in {directory}")

    async def _delay_restart(self, failure: str, backoff: ExponentialBackoff, wakeup: asyncio.Event) -> None:
        if self._config.reload:
            LOG.error("%s; waiting for a code change", failure)
            await wakeup.wait()
        else:
            delay_s = backoff.next_delay_ms() / 1000
            LOG.error("%s; restarting in %.1fs", failure, delay_s)
            await wait_event(wakeup, delay_s)

    def _collect_report(self, child: ChildProcess) -> None:
        """Add an exited process's report to the total. If the command goes on, also publish the report now."""
        is_stopped = self._stopping.is_set() or self._desired.is_ending
        is_final = child.has_finished_burst or is_stopped
        if is_final and child.exit_code == WorkerExitCode.FAILED:
            self._exit_code = self._exit_code or WorkerExitCode.FAILED
        report = child.report
        if report is None and child.has_started and is_stopped:
            report = ExitReport(killed=[child.pid])
        if report is None:
            return
        if child.watchdog is not None:
            report = report.with_released(child.watchdog.released)
        if is_final:
            self._total += report
        else:
            # Keep only the counters. Job ids would accumulate without bound across restarts.
            self._on_report(report)
            self._total += ExitReport(counts=report.counts)

    async def _reload_on_change(self) -> None:
        from watchfiles import PythonFilter, awatch  # noqa: PLC0415 - optional dependency

        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        directory = Path.cwd()
        LOG.info("Watching %s for code changes", directory)
        try:
            async for changes in awatch(
                directory,
                watch_filter=PythonFilter(),
                stop_event=self._stopping,
                ignore_permission_denied=True,
                yield_on_timeout=True,
            ):
                # If the directory is deleted or moved, the watch does not see a new directory at the same path.
                if current_directory() != str(directory):
                    LOG.error("Shutting down: the watched directory %s has been deleted or moved", directory)
                    self._exit_code = WorkerExitCode.FAILED
                    self._stop("file watcher failed")
                if not changes or self._stopping.is_set():
                    continue
                LOG.info("%s changed; reloading", min(path for _, path in changes))
                self._shut_down_processes(ShutdownPhase.GRACEFUL)
        except OSError, RuntimeError:
            LOG.exception("Shutting down: cannot watch for code changes. Try WATCHFILES_FORCE_POLLING=1.")
            self._exit_code = WorkerExitCode.FAILED
            self._stop("file watcher failed")

    async def _get_health(self) -> list[HealthReport]:
        children = sorted(self._children, key=lambda child: child.number)
        reports = await asyncio.gather(*(child.get_health() for child in children))
        return reports or [HealthReport(pid=os.getpid(), readiness_error="no worker process is running")]

    async def _get_metrics(self) -> bytes:
        assert self._render_metrics is not None
        return await run_in_thread(partial(self._render_metrics, self._metrics.total()))

    def _handle_signal(self, signum: signal.Signals) -> None:
        if signum in STACK_SIGNALS:
            action = "logging the stacks of running jobs"
            for child in self._children:
                child.log_stacks()
        # A second Ctrl-C cancels the running jobs.
        elif self._interrupts.record(signum) > 1:
            action = "cancelling running jobs"
            self._stop(REASON_SIGNAL, ShutdownPhase.IMMEDIATE)
        elif self._stopping.is_set():
            action = "already stopping"
        elif signum in STOP_SIGNALS:
            action = "stopping gracefully"
            self._stop(REASON_SIGNAL)
        else:
            # The remaining signals are SIGUSR2, which replaces the processes, and SIGTSTP, which only drains them.
            self._is_quiet |= signum is signal.SIGTSTP
            action = "starting no more jobs" if self._is_quiet else "replacing the worker processes"
            keeps_serving = self._config.max_overlapping > 0 and not self._is_out_of_service
            action += ", which keep serving until the new ones are ready" if keeps_serving else ""
            self._shut_down_processes(None if keeps_serving else ShutdownPhase.DRAINING)
        if self._started:
            LOG.info("Received %s; %s", signum.name, action)

    def _stop(self, reason: str, phase: ShutdownPhase = ShutdownPhase.GRACEFUL) -> None:
        """Shut down for good. The first reason and the earliest deadline count."""
        if not self._stopping.is_set():
            self._reason = reason
        self._stopping.set()
        self._shut_down_processes(phase)
        asyncio.get_running_loop().call_later(self._config.total_timeout(phase), self._out_of_time.set)

    def _shut_down_processes(self, phase: ShutdownPhase | None) -> None:
        """End all processes. Any that replace them load the application again.

        Without a `phase`, each process goes on serving until its replacement is ready.
        """
        self._starter.reset()
        self._wakeup.set()
        self._wakeup = asyncio.Event()
        for child in self._children:
            child.replacement_has_failed = False
            child.record_request()
            if phase is None:
                child.replace()
            else:
                child.shut_down(phase)

    def _reap(self) -> None:
        """Handle SIGCHLD. As PID 1, the supervisor also inherits orphaned processes and must reap them."""
        for child in self._children:
            child.poll()
        child_pids = {child.pid for child in self._children}
        for _ in range(_MAX_REAPED_PER_SIGNAL):
            try:
                # WNOWAIT only looks. A worker process is left for its own `poll`, which needs the exit code.
                exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if exited is None or exited.si_pid in child_pids:
                return
            os.waitpid(exited.si_pid, os.WNOHANG)
            LOG.debug("Reaped orphaned process %d", exited.si_pid)
        asyncio.get_running_loop().call_soon(self._reap)


def _is_in_foreground() -> bool:
    """Return whether this process group owns a terminal."""
    with contextlib.suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
