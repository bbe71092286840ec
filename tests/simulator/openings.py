"""Sequences that lead to states which random events rarely reach. A seed may start with one, and continue at random."""

from typing import Any, NamedTuple

from tests.simulator.plan import LEASE, OTHER, TAG, UNAWAITED_SIGNALS, Call, Event, Options


class Opening(NamedTuple):
    """The features of the seed, the choices for its task's options, its first events, and fields of its plan.

    The time of an event is relative to the previous one. Calls are numbered later.
    """

    features: str
    tasks: list[Options]
    events: list[Event]
    fields: Options | None = None


def _enqueue(after: float = 0.05, work: float = 0, outcomes: str = "", steps: str = "", **options: Any) -> Event:
    call = Call(0, "a", options=options, steps=steps.split(), work=work, outcomes=outcomes.split(), cleanup=work / 2)
    return Event(after, "enqueue", [call])


def _act(after: float, name: str, state: str, **options: Any) -> Event:
    return Event(after, name, state=state, options=options)


def _signal(after: float, **options: Any) -> Event:
    return Event(after, "jobs.signal", job=1, options=options)


def _rule(name: str, **options: Any) -> Event:
    return Event(0.2, name, task="a", options=options)


_INSPECT = Event(0.2, "inspect")
_PAUSE = Event(0.05, "jobs.pause_for", seconds=1)
_STALL = Event(0.05, "freeze", worker=0, seconds=LEASE + 0.2, options={"reap": True}, races=True)
_PRIORITIES = [_enqueue(priority=1), _enqueue(priority=5), _enqueue(priority=-1), _INSPECT]

_SINGLE: Options = {"limit": {"concurrency": 1}}
_ORDERED: Options = {"limit": {"ordered": True}}
_SKIPPING: Options = {"limit": {"ordered": True, "on_dead": "skip"}}
_RATED: Options = {"limit": {"rate": "2/s"}}
_UNIQUE: Options = {"unique": {}}
_UNTIL_STARTED: Options = {"unique": {"until": "started"}}
_PERIOD: Options = {"unique": {"period": 2}}
_DEBOUNCED: Options = {"unique": {"debounce": 0.3}}
_LANE: Options = {"lane": "red"}

OPENINGS = {
    "completed jobs are run again, twice": Opening(
        "bulk.rerun priority tags",
        [{}, _LANE, _SINGLE, _RATED, _ORDERED, _UNIQUE],
        [
            *(_enqueue(work=0.3, priority=2, tags=[TAG]), _enqueue(work=0.3, steps="step")),
            *(_act(1.5, "bulk.rerun", "completed", by_name=True), _act(0.1, "bulk.rerun", "completed", force=True)),
            *(_act(1.5, "bulk.rerun", "completed"), _act(0.1, "bulk.rerun", "completed", force=True)),
        ],
        {"history": True},
    ),
    "a failure is acknowledged after its lease was reaped": Opening(
        "failures freeze",
        [{}, _LANE, _SINGLE, {"max_attempts": 1}],
        [_enqueue(work=0.3, outcomes="retry"), _enqueue(steps="step sleep"), _STALL, Event(3.5, "inspect")],
        {"workers": 1, "failover_grace": 10},
    ),
    "delayed jobs become ready together": Opening(
        "priority delays",
        [{}, {}, _LANE],
        [_PAUSE, *(_enqueue(delay=0.2, priority=priority) for priority in (1, 5, -1)), Event(0.8, "inspect")],
    ),
    "a signalled and a retried job join a backlog": Opening(
        "priority failures jobs.reprocess",
        [{}, _LANE],
        [
            *(_enqueue(steps="wait_for_signal", priority=2), _enqueue(outcomes="fail", priority=3), _PAUSE),
            *(*_PRIORITIES, _signal(0.05), _act(0.05, "jobs.reprocess", "dead")),
        ],
    ),
    "an operator changes blocked jobs": Opening(
        "jobs.reschedule jobs.promote_now jobs.remove",
        [_SINGLE, _SINGLE | _LANE, _ORDERED, _RATED],
        [
            *(_enqueue(work=0.8, outcomes="fail"), *[_enqueue(work=0.1)] * 4, _act(0.1, "jobs.remove", "blocked")),
            *(Event(0.05, "jobs.reschedule", job=2, seconds=2), _act(0.05, "jobs.promote_now", "blocked"), _INSPECT),
        ],
    ),
    "an expired job is retried": Opening(
        "expiry priority jobs.reprocess",
        [{}, _UNIQUE, _ORDERED],
        [_PAUSE, _enqueue(expires_in=0.3, priority=1), _act(1.5, "jobs.reprocess", "dead"), _INSPECT],
    ),
    "jobs expire between their attempts": Opening(
        "expiry failures snoozes hooks jobs.reprocess",
        [{}, _LANE, _SINGLE],
        [
            *(_enqueue(steps=steps, expires_in=0.7) for steps in ("sleep", "step sleep", "checkpoint sleep")),
            *(_enqueue(outcomes=outcome, expires_in=0.7) for outcome in ("retry", "snooze", "fail", "rate_limited")),
            *(_act(2, "bulk.retry", "dead"), _INSPECT),
        ],
    ),
    "a cancelled job is retried": Opening(
        "hooks failures jobs.cancel jobs.reprocess",
        [{}, _LANE, _ORDERED],
        [_enqueue(work=0.4), _act(0.1, "jobs.cancel", "active"), _act(0.5, "jobs.reprocess", "dead"), _INSPECT],
    ),
    "jobs in each state are moved": Opening(
        "failures priority bulk.move bulk.retry",
        [{}, _LANE],
        [
            *(_enqueue(outcomes="fail"), _enqueue(outcomes="retry"), _enqueue(steps="sleep"), _PAUSE, *_PRIORITIES),
            *(_act(0.05, "bulk.move", state) for state in ("dead", "retrying", "delayed", "pending")),
            Event(0.2, "bulk.retry", queue=OTHER),
        ],
    ),
    "a waiting node is removed": Opening(
        "workflow hooks jobs.remove jobs.cancel",
        [{}],
        [_PAUSE, Event(0.05, "always", [Call(0, "a"), Call(0, "a")]), _act(0.3, "jobs.remove", "pending")],
    ),
    "jobs wait at a gate whose holder fails": Opening(
        "priority jobs.cancel",
        [_SINGLE | {"backoff": 2}, _RATED, _ORDERED],
        [_enqueue(work=0.6, outcomes="error"), *(_enqueue(work=0.1, priority=each) for each in (1, 5, -1)), _INSPECT],
    ),
    "a newcomer is claimed before an unblocked job": Opening(
        "priority jobs.pause_for",
        [_SINGLE],
        [_enqueue(work=0.3), _enqueue(work=0.1), _PAUSE, _enqueue(0.4, work=0.1, priority=5), _INSPECT],
    ),
    "jobs are blocked under the rate limit of their queue": Opening(
        "enqueue_many",
        [_SINGLE, _ORDERED],
        [_enqueue(work=2), *[_enqueue()] * 4, Event(1.5, "inspect")],
        {"limits": {"rate": "2/s"}},
    ),
    "jobs are blocked under the rate limit of their lane": Opening(
        "enqueue_many",
        [_SINGLE | _LANE],
        [_enqueue(work=2), *[_enqueue()] * 4, Event(1.5, "inspect")],
        {"limits": {"lane_rate": "2/s"}},
    ),
    "a dead job is retried between the attempts of the next": Opening(
        "failures bulk.retry",
        [_SKIPPING, _SKIPPING, _ORDERED],
        [_enqueue(outcomes="fail"), _enqueue(outcomes="retry"), _enqueue(), _INSPECT, _act(0.1, "bulk.retry", "dead")],
    ),
    "an operator's rule changes while jobs wait": Opening(
        "jobs.set_task_limits jobs.pause_task jobs.resume_task",
        [{}, {"limit": {"concurrency": 2}}, _ORDERED],
        [
            *(_rule("jobs.set_task_limits", concurrency=1), *[_enqueue(work=0.4)] * 4, _rule("jobs.pause_task")),
            *(_rule("jobs.set_task_limits", rate="5/s"), _rule("jobs.resume_task")),
        ],
    ),
    "duplicates arrive during a run and a backoff": Opening(
        "failures priority",
        [_UNIQUE, _UNIQUE, _UNIQUE | _LANE, _UNTIL_STARTED, _DEBOUNCED],
        [_enqueue(work=0.4, outcomes="retry"), _enqueue(0.35), _enqueue(0.5), _INSPECT],
    ),
    "duplicates raise the priority of a ready job": Opening(
        "priority delays",
        [_UNIQUE, _UNIQUE | _LANE, _UNTIL_STARTED],
        [
            _PAUSE,
            _enqueue(unique=False, priority=2),
            _enqueue(unique=False),
            _enqueue(priority=1),
            _INSPECT,
            *_PRIORITIES,
        ],
    ),
    "duplicates arrive for a blocked job": Opening(
        "priority",
        [_UNIQUE | _SINGLE, _UNTIL_STARTED | _SINGLE, _DEBOUNCED | _SINGLE],
        [
            *(_enqueue(work=1.6, unique=False), _enqueue(work=0.1, unique=False, priority=1), _enqueue(work=0.1)),
            *(Event(0.6, "inspect"), *_PRIORITIES),
        ],
    ),
    "the holder of a key is cancelled while it runs": Opening(
        "jobs.cancel",
        [_UNIQUE, _UNIQUE, _PERIOD, _DEBOUNCED],
        [_enqueue(work=1.3), _act(0.5, "jobs.cancel", "active"), _enqueue(0.2), _INSPECT],
    ),
    "the holder of a key is cancelled while it waits": Opening(
        "delays jobs.cancel",
        [_PERIOD, _PERIOD, _UNIQUE],
        [_enqueue(delay=3), _enqueue(delay=1), _INSPECT, _act(0.1, "jobs.cancel", "delayed"), *[_enqueue(0.3)] * 2],
    ),
    "the holder of a key expires": Opening(
        "expiry", [_UNIQUE, _UNTIL_STARTED], [_PAUSE, _enqueue(expires_in=0.3), _enqueue(), _enqueue(0.5), _INSPECT]
    ),
    "a follower is cancelled": Opening(
        "jobs.cancel jobs.remove",
        [_DEBOUNCED],
        [_enqueue(work=2), _enqueue(0.6), _act(0.1, "jobs.cancel", "delayed"), _enqueue(), _INSPECT],
    ),
    "a debounced call follows a job that is partway through its steps": Opening(
        "steps hooks", [_DEBOUNCED], [_enqueue(steps="sleep step", outcomes="snooze"), _enqueue(0.6), _INSPECT]
    ),
    "debounced calls have different options": Opening(
        "expiry tags failures",
        [_DEBOUNCED, {"unique": {"debounce": 0.3, "max_delay": 0.6}}],
        [_enqueue(), _enqueue(max_attempts=1, expires_in=0.3, tags=[TAG]), _INSPECT, _enqueue(), _INSPECT, _enqueue()],
    ),
    "signals arrive before and during a wait": Opening(
        "signals steps jobs.signal",
        [{}, _LANE],
        [
            _enqueue(steps="iterate wait_for_signal wait_for_signal sleep"),
            *(_signal(0.1, value=2), _signal(0.05, value=2), *(_signal(0.4, name=name) for name in UNAWAITED_SIGNALS)),
            *(_signal(0.2, value=1), _signal(0.3, value=3)),
        ],
    ),
    "a request arrives just before a suspension": Opening(
        "signals jobs.signal jobs.cancel",
        [{}, _SINGLE],
        [
            _enqueue(steps="step wait_for_signal step wait_for_signal"),
            *(Event(0.1, name, job=1, races=True) for name in ("jobs.signal", "jobs.cancel")),
            _INSPECT,
        ],
    ),
    "a job is suspended after a failure": Opening(
        "steps timeouts",
        [{}],
        [_enqueue(steps="step step sleep", timeout=0.6, last_error="earlier", delay=0.2), Event(2.2, "inspect")],
    ),
}
