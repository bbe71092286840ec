"""The two situations in which SQLite leaves no way to keep the outbox's promise."""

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
    for commit in _find_contended_commits_in_outages(plan):
        steps = [step for step in plain.committed if step.thread == commit.thread]
        has_written = any(step.action in (Action.INSERT, Action.UPDATE) for step in steps)
        has_jobs = any(step.action in JOBS and step.number in outbox.jobs for step in steps)
        has_raised = any((commit.number, error) in outbox.events for error in ("DisconnectedError", "CallbackError"))
        if steps and has_raised and not has_written and not has_jobs:
            plain, outbox = _remove(plain, commit), _remove(outbox, commit)
    return plain, outbox


def _find_contended_commits_in_outages(plan: Plan) -> list[Step]:
    commits, is_down, is_open = [], False, dict.fromkeys(THREADS, False)
    for step in plan:
        if step.action in (Action.OUTAGE, Action.RECOVERY):
            is_down = step.action is Action.OUTAGE
        elif step.thread is not None:
            is_open[step.thread] = step.action not in (Action.COMMIT, Action.ROLLBACK)
            if step.action is Action.COMMIT and is_down and any(is_open.values()):
                commits.append(step)
    return commits


def _remove(outcome: Outcome, commit: Step) -> Outcome:
    events = [event for event in outcome.events if event[0] != commit.number]
    return replace(
        outcome, events=events, committed=[step for step in outcome.committed if step.thread != commit.thread]
    )
