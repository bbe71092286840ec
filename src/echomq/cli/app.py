"""The root Typer application."""

from typing import Annotated

import typer

from echomq.cli.base import command, format_examples, run_command
from echomq.cli.commands import (
    acl,
    audit,
    celery,
    doctor,
    events,
    info,
    job,
    lane,
    monitor,
    outbox,
    queue,
    schedule,
    task,
    workers,
    workflow,
)
from echomq.cli.commands.run import dashboard, exporter, server, tour, worker

app = typer.Typer(
    name="echomq",
    help="Run workers and manage the queues, jobs and schedules of echomq, a job queue on Valkey.",
    epilog=format_examples(["echomq worker tasks:app", "echomq queue counts mail"]),
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    add_completion=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _handle_version_flag(requested: bool) -> None:  # noqa: FBT001 - Typer callback signature
    if requested:
        raise typer.Exit(run_command(info.print_versions))


@app.callback()
def _global_options(
    *,
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            callback=_handle_version_flag,
            is_eager=True,
            help="Show the versions of echomq and its dependencies.",
        ),
    ] = False,
) -> None:
    pass


command(app, examples=worker.EXAMPLES)(worker.worker)
command(app, examples=monitor.TOP_EXAMPLES)(monitor.top)
command(app, examples=dashboard.EXAMPLES)(dashboard.dashboard)
command(app, examples=exporter.EXAMPLES)(exporter.exporter)
command(app, examples=server.EXAMPLES)(server.server)
command(app, examples=doctor.EXAMPLES)(doctor.doctor)
command(app, examples=events.EXAMPLES)(events.events)
command(app, examples=audit.EXAMPLES)(audit.audit)
command(app, examples=tour.EXAMPLES)(tour.tour)
command(app, examples=acl.EXAMPLES)(acl.acl)
app.add_typer(workers.group)
app.add_typer(queue.group)
app.add_typer(job.group)
app.add_typer(lane.group)
app.add_typer(task.group)
app.add_typer(schedule.group)
app.add_typer(workflow.group)
app.add_typer(outbox.group)
app.add_typer(celery.group)
app.add_typer(info.module_group)
