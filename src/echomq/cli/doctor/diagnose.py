"""All findings about one server, in the order in which a person wants them."""

from collections.abc import Callable
from typing import Final, TypeAlias

from echomq.cli.doctor.acl_checks import check_permissions, check_visibility
from echomq.cli.doctor.module_checks import check_blocking, check_calls, check_dispatch, check_module
from echomq.cli.doctor.server_checks import (
    check_clients,
    check_clock,
    check_cluster,
    check_connection,
    check_memory,
    check_notifications,
    check_persistence,
    check_role,
    check_server,
    check_version,
)
from echomq.cli.doctor.snapshot import Finding, ServerSnapshot

__all__ = ["CHECKS", "diagnose"]

Check: TypeAlias = Callable[[ServerSnapshot], Finding | None]

CHECKS: Final[tuple[Check, ...]] = (
    check_connection,
    check_server,
    check_version,
    check_dispatch,
    check_calls,
    check_blocking,
    check_module,
    check_permissions,
    check_memory,
    check_persistence,
    check_role,
    check_cluster,
    check_clients,
    check_notifications,
    check_clock,
    check_visibility,
)


def diagnose(told: ServerSnapshot) -> list[Finding]:
    """Return what there is to say. A check says nothing where it has no bearing, or was not told enough."""
    return [finding for check in CHECKS if (finding := check(told)) is not None]
