"""Cases for the audit log."""

from echomq.protocol.monitoring.calls import append_audit, read_audit
from tests.unit.protocol.cases.base import CallCase

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    CallCase(append_audit(None, b"{}", keep=5), (b"{emq}:audit",), (b"{}", 5), ((3, 3),)),
    CallCase(
        read_audit("shop", start=2, count=1), (b"{emq}:audit:shop",), (2, 1), (([b"audit", 3, [b"{}"]], (3, [b"{}"])),)
    ),
)
