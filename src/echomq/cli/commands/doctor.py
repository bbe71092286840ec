"""The `echomq doctor` command, which runs the checks in `echomq.cli.doctor` and prints their findings.

The servers are checked first. Workers and queues are only checked if those first findings show that the data is
reachable and that the user may read it.
"""

import contextlib
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Annotated, Final

import typer

from echomq._utils.text import pluralize
from echomq.app import EchoMQ, state_of, with_stored_shards
from echomq.cli.doctor.collect import collect_snapshot
from echomq.cli.doctor.deployment import collect_deployment
from echomq.cli.doctor.diagnose import diagnose
from echomq.cli.doctor.key_checks import check_keys
from echomq.cli.doctor.queue_checks import (
    can_read_queues,
    can_read_workers,
    check_health,
    check_lane_counts,
    check_outbox,
    check_readiness,
    check_retention,
    check_silent_workers,
    check_task_processes,
)
from echomq.cli.doctor.server_checks import connection_failure
from echomq.cli.doctor.snapshot import Finding, Level, ServerLocation
from echomq.cli.exit_codes import ExitCode
from echomq.cli.lookup import select_app
from echomq.cli.options import AppArgument, JsonOption, NamespaceOption, UrlOption
from echomq.cli.output import notice, print_json, print_lines, terminal_width
from echomq.cli.permissions import Role
from echomq.connector.address import parse_endpoint
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError, ValidationError
from echomq.protocol.keys import QueueKeys, check_namespace

EXAMPLES: Final = ("echomq doctor tasks:app", "echomq doctor --url valkey://10.0.0.5 --json | jq .problems")
_MIN_MESSAGE_WIDTH: Final = 40


def doctor(
    target: AppArgument = None,
    *,
    queue: Annotated[
        str | None, typer.Option(metavar="NAME", help="Check the permissions, keys and lanes of this queue.")
    ] = None,
    role: Annotated[Role, typer.Option(help="Check ACL permissions for this role.")] = Role.WORKER,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> ExitCode:
    """Check a server's configuration and the health of its queues, and suggest fixes.

    Checks connectivity, compatibility, the native module, ACL permissions and settings that can lose jobs, on every
    primary. With Sentinel or Cluster, it also checks that a failover is possible. Exits with code 1 if it finds a
    problem. It does not change any settings or jobs.
    """
    namespace = check_namespace(namespace)
    if queue is not None:
        QueueKeys(queue, namespace)  # Validates the name before connecting.
    with contextlib.closing(select_app(target, url, namespace)) as selected:
        server = selected.server
        findings = _run_checks(selected, queue, role)
        # If one of the following checks fails with an error, still print the findings collected so far.
        if can_read_workers(findings):
            with contextlib.suppress(EchoMQError):
                findings += check_readiness(selected, queue)
                findings += check_silent_workers(selected)
                findings += check_task_processes(selected, queue)
        if can_read_queues(findings):
            # A queue can be split into shards. Use the shard counts on the server, whatever the application declares.
            app = with_stored_shards(selected)
            with contextlib.suppress(EchoMQError):
                findings += check_keys(app, queue)
            with contextlib.suppress(EchoMQError):
                findings += check_lane_counts(app, queue)
                findings += check_outbox(app)
                findings += check_retention(app, queue, list(findings))
                findings += check_health(app, queue)

    levels = Counter(finding.level for finding in findings)
    problems, notes = levels[Level.PROBLEM], levels[Level.NOTE]
    if json:
        checks = [asdict(finding) for finding in findings]
        print_json({"ok": not problems, "server": server, "problems": problems, "notes": notes, "checks": checks})
    else:
        print_lines(_format_findings(findings, terminal_width()))
        notice(f"{pluralize(problems, 'problem')}, {pluralize(notes, 'note')}")
    return ExitCode.FAILED if problems else ExitCode.OK


def _run_checks(app: EchoMQ, queue: str | None, role: Role) -> list[Finding]:
    """Check every server. A failure to connect is returned as a finding instead of being raised."""
    session, server = state_of(app).session, app.server
    is_embedded = session.address.url is None
    try:
        url = session.address.resolve()
        # Accept any protocol version, so that a mismatch becomes a finding instead of failing the handshake.
        with SyncConnector.connect(replace(session.options, url=url, accepted_versions=("*",))) as connector:
            endpoint = parse_endpoint(url)
            location = ServerLocation(
                name=server,
                address=endpoint.seeds[0],
                is_embedded=is_embedded,
                accepts_eviction=endpoint.accepts_eviction,
            )
            collect = partial(collect_snapshot, queue=queue, namespace=app.namespace, role=role)
            deployment = collect_deployment(connector, endpoint, location, collect)
            return diagnose(replace(deployment, durability=session.durability))
    except ValidationError:
        raise
    except EchoMQError as error:
        return [connection_failure(server, error)]


def _format_findings(findings: Sequence[Finding], width: int | None) -> Iterator[str]:
    name_width = max(len(finding.check) for finding in findings)
    for finding in findings:
        prefix = f"{finding.level:7}  {finding.check:{name_width}}  "
        indent = " " * len(prefix)
        if width is None:
            yield prefix + finding.message
        else:
            wrap_at = max(width, len(prefix) + _MIN_MESSAGE_WIDTH)
            yield from textwrap.wrap(finding.message, wrap_at, initial_indent=prefix, subsequent_indent=indent)
        # Actions are never wrapped, because they contain commands to copy.
        yield from (f"{indent}- {action}" for action in finding.actions)
