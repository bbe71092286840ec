"""The bounded list behind the dashboard's audit log."""

from echomq.protocol.monitoring.calls import append_audit, read_audit
from tests.support.case import Case


def test_keeps_only_the_newest_entries(case: Case) -> None:
    lengths = [case.body.run(append_audit(None, entry, keep=3)) for entry in (b"a", b"b", b"c", b"d")]
    assert lengths == [1, 2, 3, 3]
    case.assert_state(case.seed().list_items(b"{emq}:audit", b"d", b"c", b"b"))


def test_reads_a_range_of_one_namespace(case: Case) -> None:
    case.given(case.seed().list_items(b"{emq}:audit:shop", b"d", b"c", b"b", b"a"))
    case.assert_no_change(read_audit("shop", start=1, count=2), (4, [b"c", b"b"]))
    case.assert_no_change(read_audit("shop", start=4, count=2), (4, []))
    case.assert_no_change(read_audit(None, start=0, count=2), (0, []))
