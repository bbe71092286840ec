"""Threads that share one exchange."""

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from echomq.connector.commands import command_call
from echomq.connector.dispatch import AnyCall
from echomq.connector.sync.durable import GroupCommit
from echomq.errors import DisconnectedError, OutcomeUnknownError, UsageError
from tests.support.topologies import wait_until

CALL = command_call(("PING",))


def test_interrupted_sender_leaves_the_others_with_an_unknown_outcome() -> None:
    sizes: list[int] = []
    proceed = threading.Event()

    def run_all(calls: Sequence[AnyCall], _waited_s: float) -> list[Any]:
        sizes.append(len(calls))
        proceed.wait()
        if len(sizes) == 2:
            raise KeyboardInterrupt
        return ["ok"] * len(calls)

    group = GroupCommit(run_all)
    with ThreadPoolExecutor(4) as pool:
        try:
            first = pool.submit(group.run_all, [CALL])
            wait_until(lambda: sizes, "the first exchange")
            others = [pool.submit(group.run_all, [CALL]) for _ in range(3)]
            wait_until(lambda: len(group._open.calls) == 3, "the other threads")
        finally:
            proceed.set()
    outcomes = [type(future.exception() or future.result()[0]) for future in others]
    assert (outcomes.count(KeyboardInterrupt), outcomes.count(OutcomeUnknownError)) == (1, 2)
    assert first.result() == group.run_all([CALL]) == ["ok"]
    assert sizes == [1, 3, 1]


def test_reentrant_call_is_rejected_and_never_sent() -> None:
    sizes: list[int] = []

    def run_all(calls: Sequence[AnyCall], _waited_s: float) -> list[Any]:
        sizes.append(len(calls))
        with pytest.raises(UsageError, match="signal handler"):
            group.run_all([CALL])
        return ["ok"] * len(calls)

    group = GroupCommit(run_all)
    assert group.run_all([CALL]) == group.run_all([CALL]) == ["ok"]
    assert sizes == [1, 1]


@pytest.mark.parametrize(("result", "counts"), [("ok", False), (DisconnectedError("down"), True)])
def test_waiting_counts_toward_the_timeout_only_behind_a_failure(result: object, counts: bool) -> None:
    waits: list[float] = []
    proceed = threading.Event()

    def run_all(_calls: Sequence[AnyCall], waited_s: float) -> list[Any]:
        waits.append(waited_s)
        proceed.wait()
        return [result]

    group = GroupCommit(run_all)
    with ThreadPoolExecutor(2) as pool:
        try:
            pool.submit(group.run_all, [CALL])
            wait_until(lambda: waits, "the first exchange")
            pool.submit(group.run_all, [CALL])
            wait_until(lambda: group._open.opened_at, "the second thread")
        finally:
            proceed.set()
    assert [wait > 0 for wait in waits] == [False, counts]
