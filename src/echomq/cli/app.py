"""The root Typer application, which `echomq.cli.main` creates for each command line.

Importing every command is slow, so `echomq job list`, for example, imports only the `job` group.
"""

from importlib import import_module
from typing import Annotated, Final

import typer

from echomq.cli.base import command, format_examples, run_command

# Maps each top-level command to its module in `echomq.cli.commands`. The module must define `EXAMPLES` and a function
# with the command's name.
_COMMANDS: Final = {
    "worker": "run.worker",
    "top": "monitor",
    "dashboard": "run.dashboard",
    "exporter": "run.exporter",
    "server": "run.server",
    "doctor": "doctor",
    "events": "events",
    "audit": "audit",
    "tour": "run.tour",
    "acl": "acl",
}
# The commands that have subcommands. Each has a module of the same name, which defines a Typer `group`.
_GROUPS: Final = ("workers", "queue", "job", "lane", "task", "schedule", "workflow", "outbox", "celery", "module")


def create_app(first_argument: str | None = None) -> typer.Typer:
    """Create the application, importing only the commands that a command line with this first argument needs."""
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
    app.callback()(_global_options)
    if first_argument in _COMMANDS or first_argument in _GROUPS:
        names = [first_argument]
    elif first_argument == "--version":
        names = []
    else:
        # Load everything, so that the help can list all commands and a typo can get a suggestion.
        names = [*_COMMANDS, *_GROUPS]
    for name in names:
        module = import_module(f"echomq.cli.commands.{_COMMANDS.get(name, name)}")
        if name in _GROUPS:
            app.add_typer(module.group)
        else:
            command(app, examples=module.EXAMPLES)(getattr(module, name))
    return app


def _handle_version_flag(requested: bool) -> None:  # noqa: FBT001 - Typer callback signature
    if requested:
        from echomq.cli.commands.version import print_versions  # noqa: PLC0415 - slow to import

        raise typer.Exit(run_command(print_versions))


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
