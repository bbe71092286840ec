"""No two holders of a node id are ever granted overlapping time ranges."""

from dataclasses import dataclass

import hypothesis.strategies as st
import pytest
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from echomq.protocol.keys import NODE_OWNERS_KEY, NODES_KEY
from echomq.protocol.nodes.calls import lease_node, return_node
from echomq.protocol.nodes.records import NodeLeased, NodeReturned
from tests.property.profiles import run_machine
from tests.support.body import Body
from tests.support.state import HOUR, Entry

_BASE_MS = 1_800_000_000_000
_FREE = 3  # Node ids that start expired; the others stay leased for the whole run.


@dataclass
class Process:
    """A process's node id and the time range in which it may mint ids."""

    node: int
    after: int
    mark: int


class NodeLeases(RuleBasedStateMachine):
    """Processes with skewed clocks that lease, renew, release and crash."""

    def __init__(self, body: Body) -> None:
        super().__init__()
        self.body = body
        body.reset()
        self.processes: dict[bytes, Process] = {}
        self.granted: dict[int, list[tuple[int, int]]] = {}

    def teardown(self) -> None:
        self.body.flush()

    @initialize()
    def lease_all(self) -> None:
        """Lease every node id up front, to force reuse."""
        ends = {b"%d" % node: -1 if node < _FREE else 9999 for node in range(1024)}
        owners = {b"%d" % node: b"early%d %d" % (node, _BASE_MS + node) for node in range(1024)}
        self.body.load({NODES_KEY: Entry("zset", ends), NODE_OWNERS_KEY: Entry("hash", owners)})
        self.granted = {node: [(0, _BASE_MS + node)] for node in range(1024)}

    @rule(name=st.sampled_from([b"a", b"b", b"c", b"d", b"e"]), clock=st.integers(-3, 3), lease=st.integers(1, 2))
    def lease(self, name: bytes, clock: int, lease: int) -> None:
        process = self.processes.get(name)
        mark = _BASE_MS + clock * HOUR
        call = lease_node(name, node=process.node if process else None, mark_ms=mark, lease_ms=lease * HOUR)
        verdict = self.body.run_exact(call)
        if isinstance(verdict, NodeLeased):
            self.grant(name, process, verdict)
        else:
            self.processes.pop(name, None)

    def grant(self, name: bytes, process: Process | None, verdict: NodeLeased) -> None:
        if verdict.mark_ms <= verdict.after_ms:
            assert process is not None, "a new holder received an empty range"
        for low, high in self.granted[verdict.node]:
            assert verdict.after_ms >= high or verdict.mark_ms <= low, f"overlapping ranges for node {verdict.node}"
        if verdict.mark_ms > verdict.after_ms:
            self.granted[verdict.node].append((verdict.after_ms, verdict.mark_ms))
        self.processes[name] = Process(verdict.node, verdict.after_ms, verdict.mark_ms)

    @rule(name=st.sampled_from([b"a", b"b", b"c", b"d", b"e"]), share=st.integers(0, 2))
    def release(self, name: bytes, share: int) -> None:
        """Release a node id; the unused part of its range may be granted again."""
        process = self.processes.pop(name, None)
        if process is None:
            return
        last = process.after + (process.mark - process.after) * share // 2
        if isinstance(self.body.run_exact(return_node(name, process.node, last_ms=last)), NodeReturned):
            cut = [(low, min(high, last)) for low, high in self.granted[process.node]]
            self.granted[process.node] = [(low, high) for low, high in cut if high > low]

    @rule(name=st.sampled_from([b"a", b"b", b"c"]))
    def crash(self, name: bytes) -> None:
        self.processes.pop(name, None)

    @rule(span=st.integers(1, 2))
    def advance_time(self, span: int) -> None:
        self.body.advance(span)


@pytest.mark.slow
@pytest.mark.parametrize("body", ["lua", "memory"], indirect=True)
@pytest.mark.smoke
@pytest.mark.slow
def test_granted_time_ranges_never_overlap(body: Body) -> None:
    class StateMachine(NodeLeases):
        def __init__(self) -> None:
            super().__init__(body)

    run_machine(StateMachine, default=8, extended=60, steps=40)
