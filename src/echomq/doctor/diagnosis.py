"""All findings about one server, in the order in which a person wants them."""

from collections.abc import Callable
from typing import Final, TypeAlias

from echomq.doctor.carrier import check_blocking, check_calls, check_dispatch
from echomq.doctor.finding import Finding
from echomq.doctor.keeping import check_cluster, check_memory, check_persistence, check_role
from echomq.doctor.load import check_clients, check_notifications
from echomq.doctor.loading import check_module
from echomq.doctor.reach import check_clock, check_connection, check_server, check_version
from echomq.doctor.rights import check_permissions, check_visibility
from echomq.doctor.told import ServerSnapshot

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
