"""The `echomq outbox` commands.

A *failed* job is a row of the outbox that the server has rejected. A row's *server* is the hash of an address.

These commands import the application, because only the application knows how to connect to its database.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Annotated

import typer

from echomq._redaction import redact
from echomq._utils.text import pluralize
from echomq.app import state_of
from echomq.cli.base import command, command_group
from echomq.cli.exit_codes import CommandError, ExitCode
from echomq.cli.options import JsonOption, LimitOption, YesOption
from echomq.cli.output import Record, confirm, format_timestamp, notice, notice_truncated, print_record, print_table
from echomq.errors import EchoMQError
from echomq.features.transactions.relay import Relay
from echomq.features.transactions.table import Selection
from echomq.protocol.ids import JobId
from echomq.supervisor.worker_process.loader import load_app

group = command_group("outbox", "Inspect the transactional outbox, and retry or drop the jobs that cannot leave it.")

_AppOption = Annotated[
    str, typer.Option("--app", envvar="ECHOMQ_APP", metavar="APP", help="The application, as package.module:attribute.")
]
_IdsArgument = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Job ids. Default: all failed jobs.")]
_ServerOption = Annotated[
    str | None,
    typer.Option("--server", metavar="HASH", help="Select all jobs of another server, which `echomq doctor` names."),
]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only count the jobs.")]


@command(group, "list", examples=["echomq outbox list --app tasks:app", "echomq outbox list --failed --app tasks:app"])
def list_rows(
    *,
    app: _AppOption,
    failed: Annotated[bool, typer.Option("--failed", help="Only list jobs that the server has rejected.")] = False,
    limit: LimitOption = 100,
    json: JsonOption = False,
) -> None:
    """List the jobs that no worker has relayed yet, oldest first, for any server. Does not contact a server."""
    with _open_relays(app) as relays:
        found = [row for relay in relays for row in relay.pending(limit + 1, failed_only=failed)]
    rows: list[Record] = [
        {
            "job_id": row.job_id,
            "queue": row.queue,
            "task": row.name,
            "created_at": format_timestamp(row.created_at_ms),
            "server": row.server or None,
            "failures": row.failures,
            "error": redact(row.error),
        }
        for row in sorted(found, key=lambda row: row.created_at_ms)[:limit]
    ]
    print_table("jobs", rows, {}, json=json, fit_last_column=True)
    if len(found) > limit:
        notice_truncated(limit)
    elif not found:
        notice(f"the outbox has no {'failed ' if failed else ''}jobs")


@command(
    group,
    examples=[
        "echomq outbox retry JOB0NgWefAEJfs --app tasks:app",
        "echomq outbox retry --server 5f3a09c1 --app tasks:app",
    ],
)
def retry(
    ids: _IdsArgument = None,
    *,
    app: _AppOption,
    server: _ServerOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    json: JsonOption = False,
) -> ExitCode:
    """Send failed jobs now. Workers try each of them at least once a minute. Exits with code 1 if any fails again.

    With `--server`, adopt the jobs that were stored for another server. They run here even if they have run there.
    """
    selection = _select(ids, server)
    with _open_relays(app) as relays:
        listed = _list_selected(relays, selection)
        count = sum(map(len, listed.values()))
        if dry_run:
            print_record({"would_send": count}, json=json)
            return ExitCode.OK
        if selection.server is not None:
            confirm(f"run {pluralize(count, 'job')} here, even if server {selection.server} has run them", yes=yes)
        sent = sum(relay.send(selection, row_ids) for relay, row_ids in listed.items())
        remaining = sum(len(relay.select(selection) & row_ids) for relay, row_ids in listed.items())
    print_record({"sent": sent, "failed": remaining}, json=json)
    return ExitCode.FAILED if remaining else ExitCode.OK


@command(
    group,
    examples=["echomq outbox drop --dry-run --app tasks:app", "echomq outbox drop JOB0NgWefAEJfs --app tasks:app"],
)
def drop(
    ids: _IdsArgument = None,
    *,
    app: _AppOption,
    server: _ServerOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    json: JsonOption = False,
) -> None:
    """Delete failed jobs from the outbox. They never run."""
    selection = _select(ids, server)
    with _open_relays(app) as relays:
        listed = _list_selected(relays, selection)
        if (count := sum(map(len, listed.values()))) and not dry_run:
            confirm(f"drop {pluralize(count, 'job')} from the outbox", yes=yes)
            count = sum(relay.drop(selection, row_ids) for relay, row_ids in listed.items())
    print_record({"would_drop" if dry_run else "dropped": count}, json=json)


def _select(ids: list[str] | None, server: str | None) -> Selection:
    if server is None:
        return Selection([str(JobId.parse(job_id)) for job_id in ids or ()])
    if ids or not server.strip():
        raise CommandError("--server needs the hash of a server, and no job ids", ExitCode.USAGE)
    return Selection(server=server.strip().lower())


def _list_selected(relays: list[Relay], selection: Selection) -> dict[Relay, set[int]]:
    """Return the ids of the selected rows. A command leaves alone the rows that arrive later, as during its prompt."""
    if selection.server is not None and relays[0].is_own(selection.server):
        raise CommandError(f"{selection.server} is this server, whose jobs the workers relay", ExitCode.USAGE)
    listed = {relay: relay.select(selection) for relay in relays}
    if selection.job_ids and not any(listed.values()):
        raise CommandError(f"the outbox has no failed job of this server with the id {' or '.join(selection.job_ids)}")
    if selection.server is not None and not any(listed.values()):
        raise CommandError(f"the outbox has no job for the server {selection.server}")
    return listed


@contextmanager
def _open_relays(target: str) -> Iterator[list[Relay]]:
    with ExitStack() as stack:
        app = stack.enter_context(closing(load_app(target)))
        relays = [stack.enter_context(closing(relay)) for relay in state_of(app).backend.create_relays()]
        if not (relays := [relay for relay in relays if relay.probe_use()]):
            raise CommandError(f"{target} has no transactional outbox", ExitCode.USAGE)
        try:
            yield relays
        except CommandError, EchoMQError:
            raise
        except Exception as error:  # Each database driver has its own exception classes.
            reason = redact(str(error)).partition("\n")[0]
            raise CommandError(f"cannot use the outbox table: {reason}", ExitCode.FAILED) from error
