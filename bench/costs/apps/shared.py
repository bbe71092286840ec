"""What the applications have in common: the cases to declare, and the task functions.

The jobs of a round are numbered from 0. A task's last act is `done(number)`, which the benchmark waits for.
"""

import json
import os
import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from peers.workload import STEADY_S, times

from costs.cases import BY_NAME, Case
from costs.values import Value

CASES = [BY_NAME[name] for name in json.loads(os.environ["BENCH_CASES"])]
WORKS = {case.work for case in CASES}
DELAY_S = 0.05
TIMEOUT_S = 60
marks = times[len(times) // 2 :]  # For what a task must remember or prove, apart from having ended.


def do_nothing(_: Any) -> None:
    """Ignore the argument."""


@dataclass(frozen=True)
class Work:
    """The producer's part of a round.

    Attributes:
        send: Takes the number of jobs or calls, and makes them. Workers are suspended meanwhile, so a backlog forms.
        read: Takes what `send` returned, once the jobs have run.
        prepare: Takes the number of jobs or calls. It comes first, and is not measured.
    """

    send: Callable[[int], Any]
    read: Callable[[Any], object] = do_nothing
    prepare: Callable[[int], object] = do_nothing


def declare(functions: Mapping[str, Any], *, with_options: bool = False) -> dict[str, Work]:
    """Declare the work of every case, by its name."""
    return {case.name: functions[case.work](case, **(case.options if with_options else {})) for case in CASES}


def each(send: Callable[[int], Any], read: Callable[[Any], object] = do_nothing) -> Work:
    """Call `send` with each job's number."""
    return Work(lambda count: [send(number) for number in range(count)], read)


def paced(send: Callable[[int], Any], rate: int) -> Work:
    """Like `each`, with exponential gaps that are the same for every queue."""

    def send_all(count: int) -> None:
        gaps, due = random.Random(0), time.monotonic()
        for number in range(count):
            due += gaps.expovariate(rate)
            time.sleep(max(0, due - time.monotonic()))
            send(number)

    return Work(send_all)


def done(number: int) -> None:
    """Record that a job has done its work."""
    times[number] = 1


def wait_briefly(number: int) -> None:
    """Wait as if for a few queries."""
    time.sleep(STEADY_S)
    done(number)


def fail_once(number: int) -> None:
    """Raise in the first attempt."""
    if not marks[number]:
        marks[number] = 1
        raise ConnectionError("the first attempt fails")
    done(number)


def increment(total: int) -> int:
    """Be a link of a chain."""
    return total + 1


def end_chain(total: int, number: int, size: int) -> None:
    """Be the last link of a chain."""
    assert total == size - 1
    done(number)


def mark(slot: int) -> int:
    """Be a member of a chord."""
    marks[slot] = 1
    return slot


def members(number: int, size: int) -> range:
    """Return the arguments of a chord's members."""
    return range(number * size, (number + 1) * size)


def end_chord(results: list[int] | None, number: int, size: int) -> None:
    """Be the callback of a chord. Dramatiq passes no results."""
    assert all(marks[slot] for slot in members(number, size))
    assert results is None or len(results) == size
    done(number)


def receiver(value: Value) -> Callable[..., None]:
    """Return a task function that takes the value. Comparing takes time, so only the first job does."""

    def receive(number, received):
        received = value.from_json(received)
        assert number or received == value.content
        done(number)

    receive.__annotations__ = {"number": int, "received": value.annotation} if value.annotation else {}
    return receive


def async_receiver(value: Value) -> Callable[..., Any]:
    """Like `receiver`, for an async task without annotations."""
    check = receiver(value)

    async def receive(number, received):
        check(number, received)

    return receive


def returner(value: Value) -> Callable[[int], Any]:
    """Return a task function that returns the value."""

    def give(number):
        result = value.to_json(value.content)
        done(number)
        return result

    give.__annotations__ = {"number": int, "return": value.annotation} if value.annotation else {}
    return give


def reader(value: Value, get_result: Callable[[Any], Any]) -> Callable[[list[Any]], None]:
    """Return a function that reads every job's result, and compares the first."""

    def read(handles: list[Any]) -> None:
        for number, handle in enumerate(handles):
            result = value.from_json(get_result(handle))
            assert number or result == value.content

    return read


def in_transaction(case: Case, send: Callable[[int, Any], object]) -> Work:
    """Send each job from a Django transaction that also saves a row."""
    from django.db import connection, transaction  # noqa: PLC0415 - only these cases need Django

    def create_table(_: int) -> None:
        connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (id integer)")

    def place_order(number: int) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO orders VALUES (1)")
            send(number, case.value.content)

    return Work(each(place_order).send, prepare=create_table)
