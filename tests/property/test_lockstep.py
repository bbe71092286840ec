"""Random operation sequences give the same results on a real server and in memory.

Both runs check the invariants. One compares the C module with Lua. The other runs Lua on both sides, so it only
compares the in-memory commands with the real ones, and is short by default.
"""

import faulthandler

import hypothesis
import pytest

from echomq.protocol import UniqueKey, UniqueRule
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.property.combination_rules import COMBINATIONS
from tests.property.foreign import CORRUPTION_TARGETS
from tests.property.lockstep import LockStep
from tests.property.profiles import run_machine
from tests.support.lua_body import LuaBody
from tests.support.memory_body import MemoryBody
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer


@pytest.mark.slow
@pytest.mark.parametrize(("body", "server"), [(LuaBody, "real_server"), (ModuleBody, "module_server")])
def test_server_matches_memory(
    request: pytest.FixtureRequest, body: type[LuaBody], server: str, keys: QueueKeys
) -> None:
    faulthandler.cancel_dump_traceback_later()  # The extended run takes minutes, and each command has a timeout.
    running: RealServer = request.getfixturevalue(server)
    implementation = body(running.unix_path)

    class StateMachine(LockStep):
        def __init__(self) -> None:
            super().__init__((MemoryBody(), implementation), keys)

    StateMachine.seen.clear()
    try:
        run_machine(StateMachine, default=15 if body is ModuleBody else 3, extended=250, steps=60, long=True)
    finally:
        implementation.flush()
        implementation.close()
    counts = {name: StateMachine.seen[name] for name in COMBINATIONS}
    print(*(f"{count:6} {name}" for name, count in counts.items()), sep="\n")
    if hypothesis.settings.get_current_profile_name() == "long":  # Shorter runs can miss one by chance.
        assert all(counts.values()), "the rules no longer reach every combination of features"


@pytest.fixture
def machine(keys: QueueKeys) -> LockStep:
    """The rules on one in-memory server, for sequences that a random run has found."""
    machine = LockStep((MemoryBody(),), keys)
    machine.allow_corruption = True
    return machine


UNIQUE_KEY = UniqueKey("finished", UniqueRule.FINISHED)


@pytest.mark.parametrize("part", CORRUPTION_TARGETS)
def test_lane_is_valid_once_its_corruption_is_removed(machine: LockStep, part: str) -> None:
    machine.enqueue_unique_twice(key=UNIQUE_KEY, delay=None, lane="a@b.c", priority=0)
    machine.corrupt_lane(part=part, lane="a@b.c")
    machine.corrupt_lane(part="restore", lane="a@b.c")


def test_corrupt_lane_may_refuse_a_duplicate(machine: LockStep) -> None:
    machine.corrupt_lane(part="lane", lane="a@b.c")
    machine.enqueue_unique_twice(key=UNIQUE_KEY, delay=1, lane="a@b.c", priority=0)


def test_interrupted_job_with_one_attempt_counts_as_failed(machine: LockStep) -> None:
    machine.enqueue_many(batch=[JobId("JOB0000000HiaW")], max_attempts=1)
    machine.claim(lease=1)
    machine.mark_started(choice=(0, 0))
    machine.reap(crashes=None, limit=1, max_attempts=None, span=1)
    assert machine.failed == 1
