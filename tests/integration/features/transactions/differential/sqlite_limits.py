"""The situations in which SQLite's locks keep the outbox from its promise. The guide names them."""

from dataclasses import replace

from tests.integration.features.transactions.differential.frameworks import Level
from tests.integration.features.transactions.differential.plans import JOBS, THREADS, Action, Plan, Step
from tests.integration.features.transactions.differential.runner import Outcome


def has_stale_snapshot(level: Level, plain: Outcome, outbox: Outcome) -> bool:
    """Return whether the runs part ways because a write to the outbox has made a deferred transaction fail.

    In WAL mode, any commit fails the next write of every transaction that has read, and readers are invisible.
    """
    new = next((event for event in outbox.events if event not in plain.events), (0, ""))
    return level.isolation == "DEFERRED" and new[1] == "OperationalError SQLITE_BUSY_SNAPSHOT"


def remove_stranded_jobs(plan: Plan, plain: Outcome, outbox: Outcome) -> tuple[Outcome, Outcome]:
    """Leave out the transactions whose jobs had nowhere to go, provided that their commits have raised an error.

    Such a transaction has written nothing, and commits during an outage while another one may have locked the database.
    """
    for commit, steps in _find_locked_out(plan, plain):
        has_jobs = any(step.action in JOBS and step.number in outbox.jobs for step in steps)
        has_raised = any((commit.number, error) in outbox.events for error in ("DisconnectedError", "CallbackError"))
        if has_raised and not has_jobs:
            plain, outbox = _remove(plain, commit), _remove(outbox, commit)
    return plain, outbox


def _find_locked_out(plan: Plan, plain: Outcome) -> list[tuple[Step, list[Step]]]:
    """Return the commit and steps of each transaction that writes nothing, and commits in an outage beside another."""
    found, is_down, is_open = [], False, dict.fromkeys(THREADS, False)
    for step in plan:
        if step.action in (Action.OUTAGE, Action.RECOVERY):
            is_down = step.action is Action.OUTAGE
        elif step.thread is not None:
            is_open[step.thread] = step.action not in (Action.COMMIT, Action.ROLLBACK)
            if step.action is Action.COMMIT and is_down and any(is_open.values()):
                steps = [each for each in plain.committed if each.thread == step.thread]
                if steps and not any(each.action in (Action.INSERT, Action.UPDATE) for each in steps):
                    found.append((step, steps))
    return found


def _remove(outcome: Outcome, commit: Step) -> Outcome:
    events = [event for event in outcome.events if event[0] != commit.number]
    return replace(
        outcome, events=events, committed=[step for step in outcome.committed if step.thread != commit.thread]
    )
