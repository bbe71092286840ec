"""What does it cost to write and to read the payload of a task? Prints microseconds, and ratios to plain `json`.

Writing is from the call's arguments to the envelope's bytes, with the check that they will arrive; reading is from the
bytes to the arguments that the function is called with, checked by its hints. Plain `json` checks nothing. `--json`
prints {"write_us": x, "read_us": y, "ratio_write": r, "ratio_read": s} as the last line; below 1 means cheaper.
"""

import json
import statistics
import sys
import time
import timeit
from collections.abc import Callable, Sequence
from typing import TypeVar

from echomq.tasks import Context, JobHandle, Message, TaskDecorator, TaskRegistry

R = TypeVar("R")
ROUNDS = 9
CALLS = 20_000


class _Nobody:
    """A sender for tasks that are never sent."""

    async def send(self, message: Message[R]) -> JobHandle[R]:
        raise NotImplementedError

    async def send_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        raise NotImplementedError

    def send_sync(self, message: Message[R]) -> JobHandle[R]:
        raise NotImplementedError

    def send_many_sync(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        raise NotImplementedError


def main() -> None:
    """Time all four in turn and print the medians."""
    registry = TaskRegistry()

    @TaskDecorator(registry, _Nobody())
    async def welcome(ctx: Context, user_id: int, subject: str, urgency: float = 0.0) -> None: ...

    payload = welcome.message(42, "welcome aboard", 0.5).payload()
    plain = json.loads(payload)
    injected = {"ctx": Context()}
    what: dict[str, Callable[[], object]] = {
        "write": lambda: welcome.message(42, "welcome aboard", 0.5).payload(),
        "read": lambda: registry.decode(payload).to_call_args(injected),
        "dumps": lambda: json.dumps(plain).encode(),
        "loads": lambda: json.loads(payload),
    }
    times: dict[str, list[float]] = {name: [] for name in what}
    for _ in range(ROUNDS):
        for name, call in what.items():
            times[name].append(timeit.timeit(call, number=CALLS, timer=time.process_time) / CALLS * 1e6)
    us = {name: statistics.median(found) for name, found in times.items()}
    print(
        f"CPU time: write {us['write']:.2f} us, read {us['read']:.2f} us (median of {ROUNDS} rounds of {CALLS} calls)"
    )
    print(f"plain json, unchecked: dumps {us['dumps']:.2f} us, loads {us['loads']:.2f} us")
    if "--json" in sys.argv:
        figures = {
            "write_us": us["write"],
            "read_us": us["read"],
            "ratio_write": us["write"] / us["dumps"],
            "ratio_read": us["read"] / us["loads"],
        }
        print(json.dumps({name: round(value, 3) for name, value in figures.items()}))


if __name__ == "__main__":
    main()
