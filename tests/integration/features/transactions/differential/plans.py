"""Generate plans: the steps of a few concurrent transactions, and of their surroundings, in one fixed order."""

import random
from collections.abc import Callable
from enum import StrEnum, auto
from typing import NamedTuple

THREADS = range(4)
KEYS = range(2)


class Action(StrEnum):
    BEGIN = auto()
    BEGIN_CORE = auto()  # In SQLAlchemy, on a connection instead of a session.
    READ_ONLY = auto()
    COMMIT = auto()
    ROLLBACK = auto()

    SAVEPOINT = auto()
    MANUAL_SAVEPOINT = auto()  # Without the framework's context manager.
    RELEASE = auto()
    UNDO = auto()  # Roll back to the innermost savepoint.

    READ = auto()
    LOCK = auto()
    UPDATE = auto()
    INSERT = auto()
    DUPLICATE = auto()  # Violate a primary key.
    CALLBACK = auto()  # Register a callback that raises after the commit.

    PLAIN_JOB = auto()
    ORDERED_JOB = auto()
    DEBOUNCED_JOB = auto()

    OUTAGE = auto()
    RECOVERY = auto()
    RELAY = auto()


JOBS = {Action.PLAIN_JOB: 2, Action.ORDERED_JOB: 5, Action.DEBOUNCED_JOB: 2}
_STATEMENTS = {Action.READ: 4, Action.LOCK: 1, Action.UPDATE: 4, Action.INSERT: 2, Action.DUPLICATE: 1}


class Step(NamedTuple):
    """One action.

    Attributes:
        number: Identifies the step, and its order or job.
        thread: The transaction, or None for an outage, a recovery or a relay.
        key: The account of a statement, or the key of a job.
        catches: Whether an error is caught on the spot. Otherwise, it ends the innermost savepoint or the transaction.
    """

    number: int
    thread: int | None
    action: Action
    key: int = 0
    catches: bool = False

    def __str__(self) -> str:
        key = f" {self.key}" if self.action in JOBS | _STATEMENTS else ""
        thread = "" if self.thread is None else f"T{self.thread} "
        return f"{self.number:3}. {thread}{self.action}{key}{', catching errors' * self.catches}"


type Plan = list[Step]


def generate(seed: int) -> Plan:
    rng = random.Random(seed)
    scripts = {thread: _generate_transaction(rng) for thread in THREADS[: rng.randint(2, len(THREADS))]}
    plan: Plan = []
    is_down = False
    while scripts:
        # Turns of several steps let one transaction begin and commit in the middle of another.
        thread = rng.choice([*scripts])
        for _ in range(min(rng.choice([1, 2, 3, 20]), len(scripts[thread]))):
            action = scripts[thread].pop(0)
            catches = action in _STATEMENTS and rng.random() < 0.6
            plan.append(Step(len(plan), thread, action, rng.choices(KEYS, [3, 1])[0], catches))
        if not scripts[thread]:
            del scripts[thread]
        if rng.random() < 0.4:
            is_down = not is_down
            plan.append(Step(len(plan), None, Action.OUTAGE if is_down else Action.RECOVERY))
        if rng.random() < 0.2:
            plan.append(Step(len(plan), None, Action.RELAY))
    return plan


def _generate_transaction(rng: random.Random) -> list[Action]:
    return [
        rng.choice([Action.BEGIN, Action.BEGIN_CORE]),
        *[Action.READ_ONLY] * (rng.random() < 0.1),
        *[Action.READ] * (rng.random() < 0.5),  # Takes the snapshot early.
        *_generate_block(rng, rng.randint(2, 6), depth=0),
        Action.COMMIT if rng.random() < 0.9 else Action.ROLLBACK,
    ]


def _generate_block(rng: random.Random, size: int, depth: int) -> list[Action]:
    weights = JOBS | _STATEMENTS | {Action.CALLBACK: 1}
    actions: list[Action] = []
    for action in rng.choices([*weights], [*weights.values()], k=size):
        if depth < 2 and rng.random() < 0.15:
            start = rng.choice([Action.SAVEPOINT, Action.MANUAL_SAVEPOINT])
            end = rng.choice([Action.RELEASE, Action.UNDO])
            actions += [start, *_generate_block(rng, rng.randint(1, 3), depth + 1), end]
        else:
            actions += [Action.INSERT, action] if action in JOBS and rng.random() < 0.5 else [action]
    return actions


def shrink(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Remove transactions and steps for as long as the plan fails."""
    for thread in THREADS:
        if (shorter := [step for step in plan if step.thread != thread]) != plan and fails(shorter):
            plan = shorter
    for removed in plan[::-1]:
        is_end = removed.action in (Action.COMMIT, Action.ROLLBACK)
        if not is_end and fails(shorter := [step for step in plan if step != removed]):
            plan = shorter
    return plan
