"""Jumps of the server's clock in each direction, alone and with another fault."""

import pytest

from tests.simulator.checker import check
from tests.simulator.plan import Call, Event, Jump, Plan
from tests.simulator.runner import simulate

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refreeze_gc")]


@pytest.mark.parametrize(
    "jump",
    [
        pytest.param(Jump(10, 40 * 86_400, 60, kills=True), id="ahead"),
        pytest.param(Jump(10, -3600, faults=[Event(-1, "kill", seconds=5)]), id="back just before a worker starts"),
        pytest.param(Jump(10, -3600, 60), id="back for a minute"),
        pytest.param(Jump(10, 3600, faults=[Event(-1, "full", seconds=12)]), id="ahead on a full server"),
        pytest.param(
            Jump(6.712, 40 * 86_400, 30, faults=[Event(29.367, "full", seconds=5), Event(32.171, "kill", seconds=1)]),
            id="returns on a full server, and the worker that saw it is killed",
        ),
        pytest.param(
            Jump(10, -3600, faults=[Event(-1, "full", seconds=15), Event(12, "deploy", seconds=1)]),
            id="back on a full server, and the worker that saw it is replaced",
        ),
    ],
)
def test_every_stored_time_recovers_from_a_jump(jump: Jump) -> None:
    assert check(simulate(Plan(1, {"a": {}}, [Event(0.5, "enqueue", [Call(1, "a")])], jump=jump))) == {}
