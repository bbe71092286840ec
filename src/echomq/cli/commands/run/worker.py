"""The `echomq worker` command, which turns its options into a `RuntimeConfig` and starts the worker.

Normally this process becomes the supervisor. With `--single-process`, and on Windows, there is no supervisor and the
jobs run in this process.

To save startup time, `echomq.cli.main` may already have started the first worker process. The `Launcher` that owns that
process arrives in `context.obj`.
"""

import os
from typing import Annotated, Final, NoReturn

import msgspec
import typer

from echomq._utils.parsing import parse_size
from echomq._utils.platforms import IS_WINDOWS
from echomq.cli.base import port_option, require_extra, run_command, seconds_option
from echomq.cli.exit_codes import ExitCode
from echomq.cli.output import notice
from echomq.engine.worker.options import WorkerOptions
from echomq.features.task_processes.subprocesses import exec_interpreter, require_directory
from echomq.supervisor.config import (
    LEVELS,
    LogFormat,
    RuntimeConfig,
    parse_processes,
    parse_queue_concurrency,
    parse_queues,
    parse_shutdown_timeout,
)
from echomq.supervisor.launcher import Launcher

EXAMPLES: Final = (
    "echomq worker myapp.tasks:app --concurrency 100",
    "echomq worker myapp.tasks:app --queues critical:6,default:3,low --queue-concurrency low=2",
)

_DEFAULTS: Final = WorkerOptions()


def _reject_url(url: str | None) -> None:
    # Users try --url because the other commands accept it.
    if url is not None:
        notice("the worker uses the application's URL instead of --url; set ECHOMQ_URL or pass the URL to EchoMQ()")
        raise typer.Exit(ExitCode.USAGE)


def _reject_namespace(namespace: str | None) -> None:
    if namespace is not None:
        notice("the worker uses the application's namespace; set ECHOMQ_NAMESPACE or pass namespace= to EchoMQ()")
        raise typer.Exit(ExitCode.USAGE)


def _read_variables(context: typer.Context) -> dict[str, str | None]:
    """Return the current values of the environment variables for all options that are not on the command line.

    The worker later checks that loading the application has not changed these variables, for example with
    `load_dotenv()`. Such a change would come too late to have any effect.
    """
    variables = {}
    for option in context.command.params:
        source = context.get_parameter_source(option.name or "")
        if isinstance(option.envvar, str) and source is not None and source.name != "COMMANDLINE":
            variables[option.envvar] = os.environ.get(option.envvar)
    return variables


def worker(
    context: typer.Context,
    app: Annotated[str, typer.Argument(metavar="APP", help="The EchoMQ instance, as package.module:attribute.")],
    *,
    queues: Annotated[
        list[str] | None,
        typer.Option(
            "--queues",
            "-Q",
            envvar="ECHOMQ_QUEUES",
            metavar="NAME[:WEIGHT],...",
            help="Queues to consume, with optional weights. Can be repeated."
            " Defaults to the queues that tasks declare.",
        ),
    ] = None,
    strict_priority: Annotated[
        bool,
        typer.Option(
            "--strict-priority",
            envvar="ECHOMQ_STRICT_PRIORITY",
            help="Only fetch from a queue when all queues listed before it are empty.",
        ),
    ] = False,
    name: Annotated[
        str | None,
        typer.Option(envvar="ECHOMQ_NAME", help="Name in the worker registry."),
    ] = None,
    concurrency: Annotated[
        int,
        typer.Option(
            "--concurrency",
            "-c",
            envvar="ECHOMQ_CONCURRENCY",
            help="Maximum concurrent jobs, in all processes together.",
        ),
    ] = _DEFAULTS.concurrency,
    queue_concurrency: Annotated[
        list[str] | None,
        typer.Option(
            envvar="ECHOMQ_QUEUE_CONCURRENCY",
            metavar="NAME=N,...",
            help="Maximum concurrent jobs of a queue, in all processes together."
            " The other slots stay free for the other queues.",
        ),
    ] = None,
    max_prefetch: Annotated[
        int,
        typer.Option(
            envvar="ECHOMQ_MAX_PREFETCH",
            help="Maximum jobs that a process claims ahead of its slots while jobs are short. 0 disables prefetching.",
        ),
    ] = _DEFAULTS.max_prefetch,
    processes: Annotated[
        str,
        typer.Option(
            envvar="ECHOMQ_PROCESSES",
            metavar="N|auto",
            help="The number of worker processes, which run async and thread tasks. They share the slots and the"
            " limit on task processes. `auto` is one.",
        ),
    ] = "auto",
    single_process: Annotated[
        bool,
        typer.Option(
            "--single-process",
            envvar="ECHOMQ_SINGLE_PROCESS",
            help="Run the jobs in this process, without a supervisor, for debuggers and coverage.",
        ),
    ] = False,
    burst: Annotated[
        bool,
        typer.Option(
            "--burst",
            envvar="ECHOMQ_BURST",
            help="Exit when no job is ready and no limit lets one start within 15 minutes. Report any jobs left.",
        ),
    ] = False,
    max_jobs: Annotated[
        int | None,
        typer.Option(envvar="ECHOMQ_MAX_JOBS", help="Replace a worker process after it starts this many jobs."),
    ] = None,
    max_memory: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_MAX_MEMORY",
            metavar="SIZE",
            help="Memory for a worker process and its task processes, such as 512M."
            " Above it, task processes exit, and finally the worker process is replaced.",
        ),
    ] = None,
    max_draining: Annotated[
        int,
        typer.Option(
            envvar="ECHOMQ_MAX_DRAINING",
            help="Maximum replaced processes that may still be finishing their jobs beside each worker process.",
        ),
    ] = 2,
    drain_timeout: Annotated[
        float,
        seconds_option(
            "How long a replacement waits at --max-draining before the jobs of the old processes time out.",
            envvar="ECHOMQ_DRAIN_TIMEOUT",
        ),
    ] = 900.0,
    reload: Annotated[
        bool,
        typer.Option(
            "--reload",
            envvar="ECHOMQ_RELOAD",
            help="Restart when a Python file under the current directory changes. Requires the `reload` extra.",
        ),
    ] = False,
    health_port: Annotated[
        int | None, port_option("ECHOMQ_HEALTH_PORT", "Serve GET /live and GET /ready on this port.")
    ] = None,
    health_host: Annotated[
        str, typer.Option(envvar="ECHOMQ_HEALTH_HOST", help="Address to bind the health endpoints to.")
    ] = "127.0.0.1",
    health_stall: Annotated[
        float,
        seconds_option(
            "Fail the liveness check if the worker has free slots but has not fetched for this long.",
            envvar="ECHOMQ_HEALTH_STALL",
        ),
    ] = 30.0,
    metrics_port: Annotated[
        int | None,
        port_option(
            "ECHOMQ_METRICS_PORT",
            "Serve the Prometheus metrics of all processes on this port. Requires the `prometheus` extra.",
        ),
    ] = None,
    metrics_host: Annotated[
        str, typer.Option(envvar="ECHOMQ_METRICS_HOST", help="Address to bind the metrics endpoint to.")
    ] = "127.0.0.1",
    shutdown_timeout: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_SHUTDOWN_TIMEOUT",
            metavar="DURATION",
            help="How long a shutdown waits for running jobs before it interrupts them. The default is `none`, which"
            " waits until they finish, or 20 with --reload.",
        ),
    ] = None,
    lease: Annotated[
        float,
        seconds_option(
            "Lease duration. The jobs of a killed worker are retried after this long.",
            envvar="ECHOMQ_LEASE",
        ),
    ] = _DEFAULTS.lease_ms / 1000,
    failover_grace: Annotated[
        float | None,
        seconds_option(
            "How long jobs outlast their lease while the server is unavailable."
            " Defaults to 60, or to 0 for a Unix socket.",
            envvar="ECHOMQ_FAILOVER_GRACE",
        ),
    ] = None,
    batch_window: Annotated[
        float,
        seconds_option(
            "How long acknowledgements and fetches may wait to form a batch."
            " 0 also turns off the delay of up to 0.1 seconds for successful jobs that nothing waits for.",
            envvar="ECHOMQ_BATCH_WINDOW",
        ),
    ] = _DEFAULTS.batch_window_ms / 1000,
    poll_interval: Annotated[
        float,
        seconds_option(
            "How often an idle worker fetches without being woken. New jobs wake it immediately.",
            envvar="ECHOMQ_POLL_INTERVAL",
        ),
    ] = _DEFAULTS.poll_interval_ms / 1000,
    report_interval: Annotated[
        float,
        seconds_option(
            "How often a busy worker reports its state and job counts, for `echomq top` and the dashboard.",
            envvar="ECHOMQ_REPORT_INTERVAL",
        ),
    ] = _DEFAULTS.report_interval_ms / 1000,
    max_attempts: Annotated[
        int,
        typer.Option(
            envvar="ECHOMQ_MAX_ATTEMPTS",
            help="Maximum attempts for jobs that do not set their own. With 1, they never start twice.",
        ),
    ] = _DEFAULTS.max_attempts,
    max_crashes: Annotated[
        int,
        typer.Option(
            envvar="ECHOMQ_MAX_CRASHES",
            help="Dead-letter a job once its process has died this many times while running it. If other jobs may have"
            " caused the last crash, the job first runs once more by itself.",
        ),
    ] = _DEFAULTS.max_crashes,
    process_pool_size: Annotated[
        int | None,
        typer.Option(
            envvar="ECHOMQ_PROCESS_POOL_SIZE",
            help="Maximum task processes, which start on demand. Defaults to --concurrency,"
            " or fewer if the jobs keep the CPUs busy or a process holds a GPU or takes more than 512 MiB."
            " With 0, every job runs in a worker process.",
        ),
    ] = None,
    max_jobs_per_child: Annotated[
        int | None,
        typer.Option(
            envvar="ECHOMQ_MAX_JOBS_PER_CHILD", help="Replace a task process after it has run this many jobs."
        ),
    ] = None,
    preload: Annotated[
        bool | None,
        typer.Option(
            "--preload/--no-preload",
            envvar="ECHOMQ_PRELOAD",
            show_default=False,
            help="On Linux, task processes are forks of the imported application if a check finds that safe. --preload"
            " skips the check, and forks the worker processes too. With --no-preload, each process imports it.",
        ),
    ] = None,
    log_format: Annotated[
        LogFormat,
        typer.Option(
            envvar="ECHOMQ_LOG_FORMAT",
            case_sensitive=False,
            help="Log format. Use `none` to configure logging yourself.",
        ),
    ] = LogFormat.TEXT,
    log_level: Annotated[
        str,
        typer.Option("--log-level", "-l", envvar="ECHOMQ_LOG_LEVEL", help=f"Minimum log level: {', '.join(LEVELS)}."),
    ] = "info",
    log_completed: Annotated[bool, typer.Option(envvar="ECHOMQ_LOG_COMPLETED", help="Log every completed job.")] = True,
    _url: Annotated[str | None, typer.Option("--url", hidden=True, is_eager=True, callback=_reject_url)] = None,
    _namespace: Annotated[
        str | None, typer.Option("--namespace", hidden=True, is_eager=True, callback=_reject_namespace)
    ] = None,
) -> int:
    """Run a worker for an application's tasks.

    SIGTERM, SIGHUP or Ctrl-C starts a graceful shutdown: the worker stops fetching and waits for its running jobs. A
    second Ctrl-C releases them to other workers instead. SIGUSR1 logs the stacks of running jobs.

    The server URL and namespace come from the application, which reads ECHOMQ_URL and ECHOMQ_NAMESPACE by default.
    """
    is_unsupervised = single_process or IS_WINDOWS
    if shutdown_timeout is None:  # A job that never ends must not keep the old code running after an edit.
        shutdown_timeout = str(_DEFAULTS.shutdown_timeout) if reload else "none"
    config = RuntimeConfig(
        app=app,
        queues=parse_queues(queues) if queues else None,
        strict_priority=strict_priority,
        options=WorkerOptions(
            name=name,
            concurrency=concurrency,
            queue_concurrency=parse_queue_concurrency(queue_concurrency or ()),
            max_prefetch=max_prefetch,
            shutdown_timeout=parse_shutdown_timeout(shutdown_timeout),
            lease=lease,
            failover_grace=failover_grace,
            batch_window=batch_window,
            poll_interval=poll_interval,
            report_interval=report_interval,
            max_attempts=max_attempts,
            max_crashes=max_crashes,
            process_pool_size=process_pool_size,
            max_jobs_per_child=max_jobs_per_child,
        ),
        processes=parse_processes(processes),
        single_process=is_unsupervised,
        preload=preload,
        burst=burst,
        reload=reload,
        max_jobs=max_jobs,
        max_memory_bytes=None if max_memory is None else parse_size("--max-memory", max_memory, needs_unit=True),
        max_draining=max_draining,
        drain_timeout=drain_timeout,
        health_port=health_port,
        health_host=health_host,
        health_stall=health_stall,
        metrics_port=metrics_port,
        metrics_host=metrics_host,
        log_format=log_format,
        log_level=log_level.lower(),
        log_completed=log_completed,
        variables=_read_variables(context),
    )
    if IS_WINDOWS and not single_process:
        notice(
            "Windows implies --single-process, so process tasks run in threads and a blocked task outlasts its"
            " timeout; use WSL for a supervised worker"
        )
    launcher: Launcher | None = context.obj
    if launcher is not None and (config.single_process or config.reload):
        # End the worker process that was started early. --single-process does not need it, and with --reload, worker
        # processes need a different environment.
        launcher.close()
    if config.single_process:
        from echomq.supervisor.worker_process.single_process import run_single_process  # noqa: PLC0415 - slow import

        return run_command(lambda: run_single_process(config))
    return run_command(lambda: run_supervisor(config, launcher))


def run_supervisor(config: RuntimeConfig, launcher: Launcher | None = None) -> NoReturn:
    """Turn this process into the supervisor.

    The process replaces itself (`exec`) with a fresh interpreter. That frees the memory of the command line libraries,
    and of whatever Django's `manage.py` has imported. If `launcher` has already started a worker process, the
    supervisor takes that process over.
    """
    # Check here that the working directory still exists. The launcher needs it, but cannot report errors.
    require_directory()
    supervisor = "echomq.supervisor.main:main"
    if config.metrics_port is not None:
        require_extra("prometheus", needed_by="--metrics-port")
        supervisor = "echomq.cli.metrics_supervisor:main"
    kwargs = {"supervisor": supervisor, "config_json": msgspec.json.encode(config).decode(), "reload": config.reload}
    inherited = None if launcher is None else launcher.keep_after_exec()
    exec_interpreter("echomq.supervisor.launcher:main", {**kwargs, "inherited": inherited})
