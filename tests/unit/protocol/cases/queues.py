"""Cases for queue control and node id leases."""

from echomq.protocol import HasActiveJobs, MoreToObliterate, NotPaused, Paused
from echomq.protocol.call import ErrorReply
from echomq.protocol.limits.calls import get_max_backlog, set_max_backlog
from echomq.protocol.limits.records import BacklogLimits
from echomq.protocol.monitoring.calls import publish_events
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.nodes.records import NodeLeased, NodeNotHeld, NodeReturned, NoNodeAvailable
from echomq.protocol.queues.calls import (
    declared_limits,
    drain,
    is_paused,
    obliterate,
    pause,
    resume,
    set_concurrency,
    shard_count,
)
from echomq.protocol.queues.records import ConcurrencyUpdated, Obliterated, Resumed, ShardCount
from echomq.protocol.records import Drained
from tests.unit.protocol.cases.base import KEYS, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(publish_events(KEYS, [b"a", b"b"]), ".", (b"a", b"b"), (2, 2)),
    call_case(drain(KEYS, limit=2), ". pending", (2,), (1, Drained(1, more=False)), (2, Drained(2, more=True))),
    call_case(drain(KEYS, schedule=True), ". pending schedule", (1000,)),
    call_case(set_concurrency(KEYS, 4), "meta .", (4,), (1, ConcurrencyUpdated(4))),
    call_case(set_concurrency(KEYS, None), "meta .", (b"",), (1, ConcurrencyUpdated(None))),
    call_case(declared_limits(KEYS, b"{}"), "meta", (b"{}",), (b"{}", b"{}")),
    call_case(shard_count(KEYS), "meta .", (b"",), ([b"", 0], ShardCount(None, is_in_use=False))),
    call_case(
        shard_count(KEYS, count=12),
        "meta .",
        (b"12",),
        ([b"12", 1], ShardCount(12, is_in_use=True)),
    ),
    call_case(set_max_backlog(KEYS, 4), "backlog gbacklog", (b"max", 4), (1, None)),
    call_case(set_max_backlog(KEYS, None, each_lane=True), "backlog gbacklog", (b"lane_max", b"")),
    call_case(set_max_backlog(KEYS, "unlimited", lane="a"), "backlog gbacklog", (b"lane", b"unlimited", b"a")),
    call_case(
        get_max_backlog(KEYS, ["a", "b"]),
        "backlog gbacklog",
        (b"a", b"b"),
        ([b"4", b"", b"2", b""], BacklogLimits(4, None, {"a": 2})),
    ),
    call_case(is_paused(KEYS), "meta", (), (None, False), (b"1", True), (b"", True)),
    CallCase(
        lease_node(b"me", node=None, mark_ms=5, lease_ms=6),
        (b"{emq}:nodes", b"{emq}:node_owners"),
        (b"me", b"", 5, 6, 0),
        (
            ([b"leased", b"7", b"0", b"5"], NodeLeased(7, 0, 5)),
            ([b"exhausted", b"12"], NoNodeAvailable(12)),
        ),
    ),
    CallCase(
        lease_node(b"me", node=0, mark_ms=5, lease_ms=6, preferred=9),
        (b"{emq}:nodes", b"{emq}:node_owners"),
        (b"me", 0, 5, 6, 9),
        (),
    ),
    call_case(
        obliterate(KEYS),
        "meta .",
        (b"", 1000),
        (0, Obliterated()),
        (b"17", MoreToObliterate("17")),
        (ErrorReply("EMQSTATE not paused"), NotPaused()),
        (ErrorReply("EMQSTATE active jobs present"), HasActiveJobs()),
    ),
    call_case(obliterate(KEYS, force=True, budget=5, cursor="17"), "meta .", (b"force", 5, b"17")),
    call_case(pause(KEYS), "meta", (), (1, Paused())),
    call_case(resume(KEYS), "meta .", (), (1, Resumed())),
    CallCase(
        return_node(b"me", 7, last_ms=5),
        (b"{emq}:nodes", b"{emq}:node_owners"),
        (b"me", 7, 5),
        (([b"returned"], NodeReturned()), ([b"not_held"], NodeNotHeld())),
    ),
)
