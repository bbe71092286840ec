"""The C policy layer makes the same decisions as the Python oracles."""

import ctypes
import re
from dataclasses import dataclass, field
from math import ceil, inf
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.module.helpers import POLICY_SOURCES, UBSAN_FLAGS, compile_c
from tests.module.policy.rotation_oracle import (
    EntryKind,
    LaneName,
    PartialTurn,
    ReadBudget,
    RetryInterleaver,
    Rotation,
    flat_position,
    rotate,
)

ENTRY_KINDS = {"f": EntryKind.FRESH, "r": EntryKind.RETRY, "x": EntryKind.INVALID}


@pytest.fixture(scope="module")
def policy(tmp_path_factory: pytest.TempPathFactory) -> ctypes.CDLL:
    """The policy layer and its harness as a standalone library."""
    library, harness = tmp_path_factory.mktemp("policy") / "policy.so", Path(__file__).with_name("policy.c")
    return ctypes.CDLL(compile_c(library, "-shared", *UBSAN_FLAGS, harness, *POLICY_SOURCES))


# Rotation and retry interleaving


@dataclass
class FakeLane:
    """A lane for the oracle's `rotate`, with one character per job as in policy.c."""

    jobs: str = ""
    weight: int = 1
    limit: int = 0
    in_flight: int = 0
    paused: bool = False
    is_corrupt: bool = False
    fresh_next: bool = False
    number: int = 0
    served_jobs: list[tuple[int, int]] = field(default_factory=list)
    served: int = 0

    def __post_init__(self) -> None:
        jobs = self.jobs
        self.interleaver = RetryInterleaver(
            len(jobs),
            lambda position: ENTRY_KINDS[jobs[position]],
            lambda position: jobs[position] != "r",
            lambda position: len(jobs),
            fresh_next=self.fresh_next,
        )

    @property
    def servable(self) -> int:
        free = max(self.limit - self.in_flight - self.served, 0) if self.limit else self.interleaver.waiting
        return 0 if self.paused else min(self.interleaver.waiting, free)

    def serve(self, limit: int, reads: ReadBudget) -> int:
        positions = self.interleaver.serve(min(limit, self.servable), reads)
        self.served_jobs += ((self.number, position) for position in positions)
        self.served += len(positions)
        return len(positions)


@dataclass(frozen=True)
class Scenario:
    """The input of one take. `ring` holds indexes into `lanes`, and lane 0 is the flat set."""

    lanes: tuple[tuple[object, ...], ...]
    ring: tuple[int, ...]
    flat: int | None
    turn: int
    left: int
    capacity: int
    reads: int


class _Lane(ctypes.Structure):
    _fields_ = (
        ("jobs", ctypes.c_char_p),
        *((name, ctypes.c_longlong) for name in ("weight", "limit", "in_flight")),
        *((name, ctypes.c_int) for name in ("paused", "corrupt", "fresh_next", "resumes")),
    )


def run_native(policy: ctypes.CDLL, scenario: Scenario) -> dict[str, object]:
    lanes = [FakeLane(*item) for item in scenario.lanes]  # type: ignore[arg-type] # positional fields
    specs = (_Lane * len(lanes))(
        *(
            _Lane(
                s.jobs.encode(),
                s.weight,
                s.limit,
                s.in_flight,
                s.paused,
                s.is_corrupt,
                s.fresh_next,
                bool(scenario.left) and n == scenario.turn,
            )
            for n, s in enumerate(lanes)
        )
    )
    length = len(scenario.ring)
    params = (ctypes.c_longlong * 4)(
        flat_position(scenario.flat, length), scenario.left, scenario.capacity, scenario.reads
    )
    served_jobs, outcome = (ctypes.c_longlong * (2 * scenario.capacity + 2))(), (ctypes.c_longlong * 7)()
    after, fresh_next = (ctypes.c_int * (2 * length + 1))(), (ctypes.c_int * len(lanes))()
    ring = (ctypes.c_int * (length + 1))(*scenario.ring)
    policy.policy_rotate(len(lanes), specs, length, ring, params, served_jobs, after, fresh_next, outcome)
    count, entries, flat, corrupt, turn, left, reads = outcome
    return {
        "served": [(served_jobs[2 * n], served_jobs[2 * n + 1]) for n in range(count)],
        "ring": list(after[:entries]),
        "flat": None if flat < 0 else flat,
        "corrupt": corrupt,
        "turn": (turn, left) if turn else None,
        "fresh_next": [bool(item) for item in fresh_next],
        "reads": reads,
    }


def run_oracle(scenario: Scenario) -> dict[str, object]:
    lanes = [FakeLane(*item) for item in scenario.lanes]  # type: ignore[arg-type] # positional fields
    served_jobs: list[tuple[int, int]] = []
    for number, lane in enumerate(lanes):
        lane.number, lane.served_jobs = number, served_jobs
    names: list[LaneName] = [None, *(b"%d" % n for n in range(1, len(lanes)))]
    flat = flat_position(scenario.flat, len(scenario.ring)) if lanes[0].jobs else None
    unfinished = PartialTurn(b"%d" % scenario.turn, scenario.left) if scenario.left else None
    reads = ReadBudget(scenario.reads)
    rotation = Rotation(tuple(b"%d" % n for n in scenario.ring), flat, unfinished)
    result = rotate(rotation, lambda name: lanes[names.index(name)], capacity=scenario.capacity, budget=reads)
    turn = result.rotation.partial_turn
    return {
        "served": served_jobs,
        "ring": [int(group) for group in result.rotation.ring],
        "flat": result.rotation.flat if lanes[0].interleaver.waiting else None,
        "corrupt": len(result.corrupt),
        "turn": None if turn is None else (int(turn.group), turn.left),
        "fresh_next": [s.interleaver.fresh_next and s.interleaver.waiting > 0 for s in lanes],
        "reads": reads.left,
    }


def _lane_specs(*, flat: bool = False) -> st.SearchStrategy[tuple[object, ...]]:
    pieces = st.lists(st.sampled_from(["f", "r", "x", "rr", "fff", "x" * 9]), max_size=8).map("".join)
    mixed = st.text("ffrrrx", max_size=12).map(lambda jobs: f"r{jobs}f")  # exercises the linear search
    jobs = pieces | mixed | mixed.map(lambda jobs: "r" * 50 + jobs)  # and the binary search
    rarely = st.integers(0, 9).map(lambda n: n == 0)
    if flat:
        return st.tuples(jobs, st.just(1), st.just(0), st.just(0), st.just(False), st.just(False), st.booleans())
    weight, limit = st.sampled_from([1, 1, 2, 3, 1000]), st.sampled_from([0, 0, 1, 2, 3])
    return st.tuples(jobs, weight, limit, st.sampled_from([0, 0, 1, -2]), rarely, rarely, st.booleans())


@st.composite
def _scenarios(draw: st.DrawFn) -> Scenario:
    specs = draw(st.lists(_lane_specs(), max_size=5))
    count = len(specs)
    ring = draw(st.lists(st.integers(1, count), max_size=8)) if count else []
    if draw(st.integers(0, 4)) == 0:
        # Add more stale ring entries than one rotation may read.
        stale = list(range(count + 1, count + 111))
        specs += [("",)] * 110
        ring = [*ring, *stale] if draw(st.booleans()) else [*stale[:98], *ring, *stale[98:]]
    turn = draw(st.sampled_from(ring[:2])) if ring else 0
    return Scenario(
        (draw(_lane_specs(flat=True)), *specs),
        tuple(ring),
        draw(st.none() | st.integers(0, 120)),
        turn,
        draw(st.sampled_from([0, 0, 1, 2])) if turn else 0,
        draw(st.integers(1, 12)),
        draw(st.sampled_from([1, 2, 3, 5, 8, 13, 112])),
    )


@pytest.mark.slow
@settings(max_examples=400)
@given(scenario=_scenarios())
@example(scenario=Scenario((("rrff", 1, 0, 0, False, False, False), ("ffr",)), (1,), 0, 0, 0, 4, 112))
@example(scenario=Scenario((("",), ("rrrrfff", 2, 0, 0, False, False, True), ("f",)), (1, 2, 1), None, 1, 1, 5, 112))
def test_rotation_matches_oracle(policy: ctypes.CDLL, scenario: Scenario) -> None:
    assert run_native(policy, scenario) == run_oracle(scenario)


# Wake-ups and parking

WAKEUP_TOKENS = st.sampled_from(
    [b"", b"1", b"2", b"64", b"1000", b"1000000", b"1000001", b"0", b"-3", b"01", b"x", b"1\0"]
)


@given(token=WAKEUP_TOKENS | st.just(b"beat"), claimed=st.integers(0, 1000), left=st.integers(1, 2000))
def test_forwarded_wakeups_match_oracle(policy: ctypes.CDLL, token: bytes, claimed: int, left: int) -> None:
    policy.policy_wakeups_to_forward.argtypes = (ctypes.c_char_p, ctypes.c_size_t, ctypes.c_longlong, ctypes.c_longlong)
    policy.policy_wakeups_to_forward.restype = ctypes.c_longlong
    wakeups = int(token) if re.fullmatch(rb"[1-9][0-9]*", token) and int(token) <= 1_000_000 else 1
    rest = wakeups - max(claimed, 1) if token else 0
    if token == b"beat":
        rest = min(left, 1000) if claimed else 0
    found = policy.policy_wakeups_to_forward(token, len(token), claimed, left)
    assert max(found, 0) == max(rest, 0)


NOW = 1_700_000_000_000
DUE_OFFSETS = st.sampled_from([0.0, -inf, inf, 1e15]) | st.sampled_from(
    [-1.5, 0.0, 0.25, 1.0, 7.5, 999.5, 1000.0, 1000.5]
)
EDGE_WATCHES = ["", "me", "me ", "me 5", f"me {NOW}", f"mes {NOW + 1}", "you " + "9" * 400]
MALFORMED_WATCHES = [f"you  {NOW}", f" you {NOW}", f"you {NOW} ", f"you {NOW}x", f"y\tu {NOW}"]
WATCHES = st.sampled_from([*EDGE_WATCHES, *MALFORMED_WATCHES, *(f"you {NOW + after}" for after in (0, 1, 8, 2000))])


def park(timekeeper: bytes, watch: str, due_ms: float, max_wait_ms: int) -> tuple[int, int, str]:
    """Return whether something is due, how long to park, and the new watch. Only the timekeeper wakes for `due_ms`."""
    if due_ms <= NOW:
        return 1, 0, watch
    if due_ms - NOW > max_wait_ms:
        return 0, max_wait_ms, watch
    until_ms = ceil(due_ms)
    if not timekeeper:
        return 0, until_ms - NOW, watch
    held = re.fullmatch(r"(\S+) ([0-9]+)", watch)
    if held and held[1] != timekeeper.decode() and NOW < int(held[2]) <= until_ms:
        return 0, max_wait_ms, watch
    return 0, until_ms - NOW, f"{timekeeper.decode()} {until_ms}"


@pytest.mark.slow
@given(
    after=DUE_OFFSETS,
    timekeeper=st.sampled_from([b"", b"me"]),
    watch=WATCHES,
    max_wait_ms=st.sampled_from([1, 1000, 3_600_000]),
)
def test_parking_matches_oracle(
    policy: ctypes.CDLL, after: float, timekeeper: bytes, watch: str, max_wait_ms: int
) -> None:
    due_ms = NOW + after
    due, wait_ms, written = park(timekeeper, watch, due_ms, max_wait_ms)
    outcome = (ctypes.c_longlong * 3)()
    text = watch.encode()
    span_types = (ctypes.c_char_p, ctypes.c_size_t)
    policy.policy_park.argtypes = (
        ctypes.c_double,
        ctypes.c_longlong,
        ctypes.c_longlong,
        *span_types,
        *span_types,
        ctypes.c_void_p,
    )
    policy.policy_park(due_ms, NOW, max_wait_ms, timekeeper, len(timekeeper), text, len(text), outcome)
    assert tuple(outcome)[:2] == (due, wait_ms)
    assert (f"me {outcome[2]}" if outcome[2] else watch) == written
