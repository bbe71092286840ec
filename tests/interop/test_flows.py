"""Another implementation creates a flow, and either side runs its jobs."""

from echomq.protocol import Children, Claimed
from echomq.protocol.ack.calls import complete
from echomq.protocol.claim.calls import claim
from echomq.protocol.enqueue.calls import get_children
from tests.interop.foreign_client import ForeignClient
from tests.support.case import Case
from tests.support.jobs import J1, J2, PARENT
from tests.support.state import HOUR


def test_echomq_runs_a_parent_whose_children_a_foreign_worker_has_finished(echo: Case, foreign: ForeignClient) -> None:
    foreign.enqueue_flow(PARENT, [J1, J2])
    for child in (J1, J2):
        assert foreign.fields(PARENT)[b"state"] == b"awaiting_children"
        foreign.claim(HOUR)
        foreign.complete_child(child, 1, b"by " + child.encode())

    results = {J1: b"by " + J1.encode(), J2: b"by " + J2.encode()}
    assert echo.body.run(get_children(echo.keys, PARENT)) == Children(
        is_waiting=False, remaining=0, results=results, errors={}
    )
    claimed = echo.body.run(claim(echo.keys, lease_ms=HOUR))
    assert isinstance(claimed, Claimed)
    assert claimed.job_id == PARENT


def test_echomq_worker_finishes_the_children_of_a_foreign_flow(echo: Case, foreign: ForeignClient) -> None:
    foreign.enqueue_flow(PARENT, [J1, J2])
    for _ in range(2):
        claimed = echo.body.run(claim(echo.keys, lease_ms=HOUR))
        assert isinstance(claimed, Claimed)
        echo.body.run(complete(echo.keys, claimed.job_id, claimed.token, result=b"r"))

    assert foreign.children_results(PARENT) == {J1.encode(): b"r", J2.encode(): b"r"}
    foreign.claim(HOUR)
    assert foreign.fields(PARENT)[b"state"] == b"active"
