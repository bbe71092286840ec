"""Run all checks against a server snapshot."""

from collections.abc import Callable
from typing import Final

from echomq.cli.doctor import acl_checks, module_checks, server_checks
from echomq.cli.doctor.snapshot import Finding, ServerSnapshot

__all__ = ["diagnose"]


_CHECKS: Final[tuple[Callable[[ServerSnapshot], Finding | None], ...]] = (
    server_checks.check_connection,
    server_checks.check_server,
    server_checks.check_version,
    module_checks.check_dispatch,
    module_checks.check_calls,
    module_checks.check_blocking,
    module_checks.check_module,
    acl_checks.check_permissions,
    server_checks.check_memory,
    server_checks.check_persistence,
    server_checks.check_role,
    server_checks.check_cluster,
    server_checks.check_clients,
    server_checks.check_notifications,
    server_checks.check_clock,
    acl_checks.check_visibility,
)


def diagnose(snapshot: ServerSnapshot) -> list[Finding]:
    """Return the findings in display order, omitting checks that do not apply or lack the data they need."""
    return [finding for check in _CHECKS if (finding := check(snapshot)) is not None]
