"""The arguments that several commands share, and how a command is run. Every flag has an environment variable."""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, NoReturn, TypeVar

import typer

from echomq.app import EchoMQ
from echomq.cli.exit_codes import exit_code_of, terminable
from echomq.cli.lookup import Asker
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.client._sync.schedules import SyncSchedules
from echomq.client.connections import ServerAddress
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError, InvalidOptionError
from echomq.protocol.call import Call, Reply

__all__ = [
    "Json",
    "Limit",
    "NumberOrNone",
    "Queue",
    "Url",
    "Yes",
    "end_with",
    "examples",
    "noun",
    "number_or_none",
    "on_app",
    "on_both",
    "on_lanes",
    "on_queue",
    "on_schedules",
    "server_of",
    "variable_of",
]

Url = Annotated[
    str | None,
    typer.Option(
        envvar="ECHOMQ_URL",
        metavar="URL",
        help="The server: valkey://user:password@host:port/db, valkeys:// (TLS) or unix:///path. Without it the"
        " private server of this user is started or joined.",
    ),
]
Json = Annotated[bool, typer.Option("--json", envvar="ECHOMQ_JSON", help="Write the data as one JSON object.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", envvar="ECHOMQ_YES", help="Do it without asking.")]
Limit = Annotated[int, typer.Option(min=1, envvar="ECHOMQ_LIMIT", help="How many at most.")]
Queue = Annotated[str, typer.Argument(metavar="QUEUE", help="The queue's name.", show_default=False)]
NumberOrNone = Annotated[str, typer.Argument(metavar="N|none", help="A number, or none.", show_default=False)]

_DIGITS_MAX = 15

Answer = TypeVar("Answer")


@dataclass(frozen=True, slots=True)
class _Client:
    """A client and the name of its server."""

    client: SyncConnector
    server: str

    def command(self, *parts: bytes | str | int) -> Reply:
        return self.client.command(*parts)

    def run(self, call: Call[Answer]) -> Answer:
        return self.client.run(call)

    def run_all(self, calls: Sequence[Call[Answer]]) -> Sequence[Answer | EchoMQError]:
        return self.client.run_all(calls)


def noun(name: str, help_text: str) -> typer.Typer:
    """Return a group of commands."""
    return typer.Typer(name=name, help=help_text, no_args_is_help=True, rich_markup_mode=None, add_completion=False)


def examples(*lines: str) -> str:
    """Return the examples that end a command's help."""
    return "\b\nExamples:\n" + "\n".join(f"  {line}" for line in lines)


def number_or_none(name: str, text: str) -> int | None:
    """Return the number that a `NumberOrNone` says. Raises `InvalidOptionError`."""
    if text == "none":
        return None
    if not text.isascii() or not text.isdigit() or len(text) > _DIGITS_MAX:
        raise InvalidOptionError(name, text, f"none, or a whole number of at most {_DIGITS_MAX} digits")
    return int(text)


def variable_of(context: typer.Context, name: str, variable: str) -> str:
    """Return the variable that gave an option its value; empty where a flag did, or nothing."""
    source = context.get_parameter_source(name)
    return variable if source is not None and source.name == "ENVIRONMENT" else ""


def end_with(command: Callable[[], int]) -> NoReturn:
    """Run a command and end the process with its exit code, Ctrl-C and SIGTERM included."""
    with terminable():
        code = exit_code_of(command, sys.stderr)
    raise typer.Exit(code)


def on_app(url: str | None, command: Callable[[EchoMQ, Asker], int]) -> NoReturn:
    """Run a command on a server, with a client for plain commands, and end with its exit code."""

    def run() -> int:
        with EchoMQ(url) as app:
            client = app.session.create_sync_connector()
            try:
                return command(app, _Client(client, server_of(url, os.environ)))
            finally:
                client.close()

    end_with(run)


def server_of(url: str | None, environ: Mapping[str, str]) -> str:
    """Return which server an address stands for, without its password; None: the embedded one of the user's home."""
    return str(ServerAddress(url, home=None, environ=environ))


def on_queue(url: str | None, queue: str, command: Callable[[SyncJobs, Asker], int]) -> NoReturn:
    """Run a command on the jobs of a queue and end with its exit code."""
    on_app(url, lambda app, client: command(app.jobs_sync(queue), client))


def on_lanes(url: str | None, queue: str, command: Callable[[SyncLanes, Asker], int]) -> NoReturn:
    """Run a command on the lanes of a queue and end with its exit code."""
    on_app(url, lambda app, client: command(app.lanes_sync(queue), client))


def on_schedules(url: str | None, queue: str, command: Callable[[SyncSchedules, Asker], int]) -> NoReturn:
    """Run a command on the schedules of a queue and end with its exit code."""
    on_app(url, lambda app, client: command(app.schedules_sync(queue), client))


def on_both(url: str | None, queue: str, command: Callable[[SyncJobs, SyncLanes, Asker], int]) -> NoReturn:
    """Run a command on the jobs and the lanes of a queue and end with its exit code."""
    on_app(url, lambda app, client: command(app.jobs_sync(queue), app.lanes_sync(queue), client))
