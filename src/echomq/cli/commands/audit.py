"""The `echomq audit` command."""

from typing import Final

from echomq.cli.lookup import open_app
from echomq.cli.options import JsonOption, LimitOption, NamespaceOption, UrlOption
from echomq.cli.output import Record, format_datetime, notice, notice_truncated, print_table
from echomq.features.audit.entries import MAX_ENTRIES, AuditEntry

EXAMPLES: Final = ["echomq audit", "echomq audit --limit 1000 --json | jq '.entries[].action'"]


def audit(
    *, limit: LimitOption = 50, url: UrlOption = None, namespace: NamespaceOption = None, json: JsonOption = False
) -> None:
    """List the actions taken in the dashboard, with commands and from Python, newest first."""
    with open_app(url, namespace, only_reads=True) as app:
        page = app.audit_log().read(count=min(limit, MAX_ENTRIES))
        print_table("entries", [_row(entry, json=json) for entry in page.entries], {"total": page.total}, json=json)
        if not page.total:
            notice(f"no actions are recorded on {app.server}")
        elif page.total > limit:
            notice_truncated(limit)


def _row(entry: AuditEntry, *, json: bool) -> Record:
    names = ("source", "user", "address", "action", "outcome")
    row: Record = {"time": format_datetime(entry.time), **{name: getattr(entry, name) for name in names}}
    if json:
        return row | {"target": entry.target, "message": entry.message}
    return row | {"details": " ".join([*(f"{name}={value}" for name, value in entry.target.items()), entry.message])}
