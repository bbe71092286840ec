"""The fault that undoes writes, and whether random seeds notice when echomq's protection against it is removed."""

import hashlib
from math import inf
from typing import Any

import pytest

from echomq.protocol.attempt.calls import EXTEND
from echomq.protocol.scripts import Script, load_script
from tests.simulator.checker import check
from tests.simulator.generator import generate
from tests.simulator.history import Run, Write
from tests.simulator.plan import FAILOVER, Call, Event, Plan
from tests.simulator.runner import simulate
from tests.simulator.world.replication import ReplicatedServer
from tests.simulator.world.server import Server, encode

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("refreeze_gc")]


def find_in_random_seeds(name: str, durability: str) -> bool:
    plans = [plan for plan in map(generate, range(600)) if plan.has_failover and plan.durability == durability]
    return any(name in check(simulate(plan)) for plan in plans)


@pytest.mark.parametrize("is_detached", [False, True])
@pytest.mark.parametrize(("durability", "runs"), [("memory", 2), ("default", 2), ("replicated", 1)])
def test_a_failover_undoes_a_claim_unless_that_was_confirmed(durability: Any, runs: int, is_detached: bool) -> None:
    events = [
        Event(0.8, "enqueue", [Call(1, "a", options={"delay": 0.4}, work=1)]),
        Event(1, FAILOVER, seconds=0.5, options={"detached": is_detached}),
    ]
    history = simulate(Plan(1, {"a": {}}, events, durability=durability))
    claim = next(write for write in history.all(Write) if write.state == "active")
    assert (claim.undone_at < inf) == (is_detached or durability != "replicated")
    assert [run.token for run in history.all(Run)] == [1] * runs
    assert check(history) == {}


def test_random_seeds_fail_without_the_check_of_the_claim_id(monkeypatch: pytest.MonkeyPatch) -> None:
    evaluate, comparison = Server._evaluate, b"token == attempts .. ':' .. claim"
    assert comparison in load_script(EXTEND).text, "check_token.lua has changed, so this test has to follow it"

    def ignore_claim_id(self: Server, script: Script, words: list[bytes]) -> object:
        text = script.text.replace(comparison, b"string.match(token, '^%d+') == attempts")
        return evaluate(self, Script(text, hashlib.sha1(text).hexdigest().encode(), ()), words)

    monkeypatch.setattr(Server, "_evaluate", ignore_claim_id)
    assert find_in_random_seeds("only_the_current_claim_writes", "memory")


@pytest.mark.parametrize("durability", ["default", "replicated"])
def test_random_seeds_fail_if_a_wait_confirms_nothing(monkeypatch: pytest.MonkeyPatch, durability: str) -> None:
    monkeypatch.setattr(ReplicatedServer, "_wait", lambda *_, **__: encode(1))
    assert find_in_random_seeds("confirmed_writes_survive", durability)
