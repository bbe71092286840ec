"""Random operations never leave a worker blocked while a job is servable."""

from random import Random

import pytest

from echomq.protocol.keys import QueueKeys
from tests.module.simulation import Simulation
from tests.support.servers import RealServer

_STEPS = 120


@pytest.mark.parametrize("seed", range(6))
def test_no_wakeup_is_lost(server: RealServer, keys: QueueKeys, seed: int) -> None:
    with Simulation(server, keys, Random(seed)) as simulation:
        for _ in range(7):
            simulation.add_worker()
        try:
            for _ in range(_STEPS):
                simulation.step()
                simulation.process_replies()
            simulation.finish()
        except AssertionError as error:
            error.add_note(f"after {len(simulation.history)} steps: {', '.join(simulation.history[-8:])}")
            raise
