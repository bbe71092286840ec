"""The arguments of `echomq worker`.

`echomq worker`: what a person wrote, as a plan. What a worker process does stands in `echomq.process`.
"""

import signal
import sys
from collections.abc import Callable
from typing import Annotated, NoReturn

import typer

from echomq._utils.validation import to_ms
from echomq.cli.exit_codes import exit_code_of, terminable
from echomq.cli.options import end_with, examples
from echomq.errors import ValidationError
from echomq.worker import WorkerOptions
from echomq.worker.runtime import start
from echomq.worker.runtime.config import RuntimeConfig, parse_queues, parse_size
from echomq.worker.runtime.exit import ForceExitTimer
from echomq.worker.runtime.log_config import LEVELS, LogFormat

__all__ = ["WORKER_EXAMPLES", "run", "worker"]


def run(plan: Callable[[], RuntimeConfig]) -> int:
    """Run a worker by its plan until it is told to stop, and return the exit code. Call it in the main thread."""
    deadline = ForceExitTimer()
    with terminable():
        code = exit_code_of(lambda: start(plan(), sys.stdout, deadline), sys.stderr)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)  # it is ending: what comes late changes nothing
    deadline.leave(code)
    return code


WORKER_EXAMPLES = examples(
    "echomq worker myapp.tasks:app --concurrency 100",
    "echomq worker myapp.tasks:app --queues critical:6,default:3,low --grace 60",
)

_DEFAULT = WorkerOptions()


def _refuse_url(url: str | None) -> None:
    """Lead on who tries the flag that the other commands have."""

    def refuse() -> NoReturn:
        raise ValidationError(
            "a worker takes no --url, since its application says where the server is: set ECHOMQ_URL, which `EchoMQ()`"
            ' takes, or write `EchoMQ("valkey://host:6379")`'
        )

    if url is not None:
        end_with(refuse)


def worker(
    app: Annotated[
        str,
        typer.Argument(metavar="APP", help="Where the application is: package.module:name.", show_default=False),
    ],
    *,
    queues: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_QUEUES",
            metavar="NAME[:WEIGHT],...",
            help="The queues to serve, and their weights under load; without it all that the tasks have.",
            show_default=False,
        ),
    ] = None,
    strict: Annotated[
        bool, typer.Option("--strict", envvar="ECHOMQ_STRICT", help="A queue waits while one before it has work.")
    ] = False,
    concurrency: Annotated[
        int, typer.Option(envvar="ECHOMQ_CONCURRENCY", help="How many jobs run at once in one process.")
    ] = _DEFAULT.concurrency,
    processes: Annotated[
        int, typer.Option(envvar="ECHOMQ_PROCESSES", help="How many processes; one that dies is replaced.")
    ] = 1,
    burst: Annotated[
        bool, typer.Option("--burst", envvar="ECHOMQ_BURST", help="End when there is nothing left to do.")
    ] = False,
    max_jobs: Annotated[
        int | None,
        typer.Option(envvar="ECHOMQ_MAX_JOBS", help="A process ends after so many jobs.", show_default=False),
    ] = None,
    max_memory: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_MAX_MEMORY",
            metavar="BYTES",
            help="A process ends when it uses more, such as 512M.",
            show_default=False,
        ),
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", envvar="ECHOMQ_WATCH", help="Start anew when the code has changed.")
    ] = False,
    health_port: Annotated[
        int | None,
        typer.Option(envvar="ECHOMQ_HEALTH_PORT", help="Answer GET /live and /ready on this port.", show_default=False),
    ] = None,
    health_host: Annotated[
        str, typer.Option(envvar="ECHOMQ_HEALTH_HOST", help="The address of that port.")
    ] = "127.0.0.1",
    health_stall: Annotated[
        float,
        typer.Option(
            envvar="ECHOMQ_HEALTH_STALL",
            metavar="SECONDS",
            help="A worker with room that does not ask for jobs for so long is dead.",
        ),
    ] = 30.0,
    grace: Annotated[
        float,
        typer.Option(envvar="ECHOMQ_GRACE", metavar="SECONDS", help="How long running jobs may go on after SIGTERM."),
    ] = _DEFAULT.shutdown_timeout_ms / 1000,
    lease: Annotated[
        float,
        typer.Option(
            envvar="ECHOMQ_LEASE", metavar="SECONDS", help="After how long the jobs of a killed worker run again."
        ),
    ] = _DEFAULT.lease_ms / 1000,
    max_attempts: Annotated[
        int,
        typer.Option(
            envvar="ECHOMQ_MAX_ATTEMPTS",
            help="Attempts of a job whose task, and whose call, do not say how many.",
        ),
    ] = _DEFAULT.max_attempts,
    cpu_processes: Annotated[
        int | None,
        typer.Option(
            envvar="ECHOMQ_CPU_PROCESSES",
            help="How many processes run tasks with cpu=True, for each worker process; without it one for each core.",
            show_default=False,
        ),
    ] = None,
    purge_dead: Annotated[
        float | None,
        typer.Option(
            envvar="ECHOMQ_PURGE_DEAD",
            metavar="SECONDS",
            help="Delete jobs that have been dead for so long; without it they are kept.",
            show_default=False,
        ),
    ] = None,
    log_format: Annotated[
        LogFormat,
        typer.Option(
            envvar="ECHOMQ_LOG_FORMAT",
            help="Lines for people, one JSON object for each, or none: logging is the application's.",
        ),
    ] = LogFormat.TEXT,
    log_level: Annotated[
        str, typer.Option(envvar="ECHOMQ_LOG_LEVEL", help=f"The least that is logged: {', '.join(LEVELS)}.")
    ] = "info",
    log_done: Annotated[
        bool, typer.Option(envvar="ECHOMQ_LOG_DONE", help="A line for each job that is done, and not only for others.")
    ] = True,
    _url: Annotated[str | None, typer.Option("--url", hidden=True, is_eager=True, callback=_refuse_url)] = None,
) -> None:
    """Run the tasks of an application until SIGTERM or Ctrl-C.

    The first signal ends it in order: no more jobs are taken, those that run have the grace to finish, and the rest is
    handed back for other workers; the report says what became of each. A second signal ends it at once.

    Where the server is, the application says: EchoMQ() takes ECHOMQ_URL.
    """
    raise typer.Exit(
        run(
            lambda: RuntimeConfig(
                app=app,
                queues=None if queues is None else parse_queues(queues),
                strict=strict,
                options=WorkerOptions(
                    concurrency=concurrency,
                    shutdown_timeout=grace,
                    lease=lease,
                    max_attempts=max_attempts,
                    cpu_processes=cpu_processes,
                    purge_dead_after=purge_dead,
                ),
                processes=processes,
                burst=burst,
                reload=watch,
                jobs_max=max_jobs,
                max_memory_bytes=None if max_memory is None else parse_size("max_memory", max_memory),
                health_port=health_port,
                health_host=health_host,
                health_stall_ms=to_ms("health_stall", health_stall),
                log_format=log_format,
                log_level=log_level,
                log_completed=log_done,
            )
        )
    )
