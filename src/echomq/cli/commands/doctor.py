"""`echomq doctor`: what an operator or a newcomer should know of a server."""

from collections import Counter
from collections.abc import Mapping, Sequence
from textwrap import wrap
from typing import Final

from echomq.cli.doctor.collect import collect_snapshot
from echomq.cli.doctor.diagnose import diagnose
from echomq.cli.doctor.server_checks import connection_failure
from echomq.cli.doctor.snapshot import Finding, Level, ServerLocation
from echomq.cli.exit_codes import ExitCode
from echomq.cli.options import server_of
from echomq.cli.output import Plain, View
from echomq.client.connections import ServerAddress
from echomq.connector.address import parse_address
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import EchoMQError, ValidationError
from echomq.protocol.keys import QueueKeys

__all__ = ["doctor"]

_NARROWEST: Final = 40


def doctor(url: str | None, environ: Mapping[str, str], queue: str | None, view: View) -> int:
    """Look at the server of an address and say what was found. 1 when there is a problem, no connection included.

    Without an address that is the embedded server, which is started or joined. Writes nothing but the deployment's
    version where there is none, as every connection does. Raises `ValidationError` for an address or a name that cannot be.
    """
    name = server_of(url, environ)
    if queue is not None:
        QueueKeys(queue)
    findings = _look(ServerAddress(url, home=None, environ=environ), name, queue, is_embedded=url is None)
    levels = Counter(finding.level for finding in findings)
    _show(findings, {"server": name, "problems": levels[Level.PROBLEM], "notes": levels[Level.NOTE]}, view)
    return ExitCode.FAILED if levels[Level.PROBLEM] else ExitCode.OK


def _look(address: ServerAddress, name: str, queue: str | None, *, is_embedded: bool) -> list[Finding]:
    """Return all findings, or the one that nothing can be found."""
    try:
        url = address.resolve()
        # Whatever the deployment's version is, it is a finding here and no reason to stay away.
        options = ConnectionOptions(url=url, accepted_versions=("*",))
        with SyncConnector.connect(options) as client:
            place = ServerLocation(name=name, address=parse_address(url), is_embedded=is_embedded)
            return diagnose(collect_snapshot(client, place, queue=queue))
    except ValidationError:
        raise
    except EchoMQError as error:
        return [connection_failure(name, error)]
    finally:
        address.close()


def _show(findings: Sequence[Finding], head: Mapping[str, Plain], view: View) -> None:
    if view.is_json:
        view.record({"ok": not head["problems"], **head, "checks": [_plain(finding) for finding in findings]})
        return
    width = max(len(finding.check) for finding in findings)
    view.lines({}, "", [line for finding in findings for line in _lines(finding, width, view.columns)])
    view.say(f"echomq: {_count(head['problems'], 'problem')}, {_count(head['notes'], 'note')}")


def _plain(finding: Finding) -> dict[str, Plain]:
    return {
        "check": finding.check,
        "level": str(finding.level),
        "says": finding.message,
        "todo": finding.actions,
        "facts": finding.facts,
    }


def _lines(finding: Finding, width: int, most: int | None) -> list[str]:
    """Return the line of a finding, folded where it is too long for a terminal, and one for each thing to do.

    What is to be done may hold a command, which must stay in one piece.
    """
    head = f"{finding.level:7}  {finding.check:{width}}  "
    space = " " * len(head)
    says = [finding.message] if most is None else wrap(finding.message, max(most - len(head), _NARROWEST))
    return [head + says[0], *(space + line for line in says[1:]), *(f"{space}- {step}" for step in finding.actions)]


def _count(count: Plain, what: str) -> str:
    return f"{count or 'no'} {what}{'' if count == 1 else 's'}"
