"""Random operations never leave a worker blocked while a job is servable."""

from random import Random

import pytest

from echomq.protocol.keys import QueueKeys
from tests.module.simulation import Simulation
from tests.support.servers import RealServer

_STEPS = 120


@pytest.mark.sample(6)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("scenario", ["blocking only", "with BLPOP", "with raw writes"])
def test_no_wakeup_is_lost(server: RealServer, keys: QueueKeys, scenario: str, seed: int) -> None:
    with Simulation(
        server, keys, Random(f"{scenario} {seed}"), reliable_wakeups=scenario != "with raw writes"
    ) as simulation:
        for _ in range(4):
            simulation.add_worker(uses_blpop=False)
        for _ in range(0 if scenario == "blocking only" else 3):
            simulation.add_worker(uses_blpop=True)
        try:
            for _ in range(_STEPS):
                simulation.step()
                simulation.process_replies()
            simulation.finish()
        except AssertionError as error:
            error.add_note(f"after {len(simulation.history)} steps: {', '.join(simulation.history[-8:])}")
            raise
