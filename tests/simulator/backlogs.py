"""Plans in which one limit holds back the backlog of a lane, key or task, while other jobs need the same limits."""

from collections.abc import Iterator
from itertools import count
from random import Random

from tests.simulator.plan import KEY_LIMITED, Call, Event, Options, Plan

_CAPACITIES: list[Options] = [{"rate": "10/s"}, {"rate": "5/s"}, {"concurrency": 1}, {"concurrency": 2}]
_SHARED_LIMITS: list[Options] = [
    *_CAPACITIES,
    {"concurrency": 2, "rate": "5/s"},
    {"quota": ["5/1s"]},
    {"cost": "cost", "cost_quota": ["10/1s"]},
]
_TIGHT_LIMITS: list[Options] = [{"rate": "1/s"}, {"concurrency": 1}, {"quota": ["2/2s"]}, {"ordered": True}]
_QUEUE_LIMITS: list[Options] = [{}, {}, {}, {}, {"rate": "10/s"}, {"concurrency": 3}]
_LANE_LIMITS: list[Options] = [{"lane_rate": "2/s"}, {"lane_rate": "5/s"}, {"lane_concurrency": 2}]
_FAULTS = ("kill", "deploy", "freeze", "lose_replies", "full", "evict")
_START, _DURATION = 0.5, 6


def plan_backlogs(seed: int) -> Plan:
    """Return a plan in which the lane `red`, the key 0 or the task `a` is held back for several seconds."""
    return _Backlogs(seed).plan()


class _Backlogs:
    def __init__(self, seed: int) -> None:
        self._random, self._numbers = Random(f"backlogs {seed}"), count(1)
        workers, concurrency = self._random.choice(((1, 4), (1, 8), (2, 3)))
        self._plan = Plan(seed, {"a": {}, "b": {}}, [], workers=workers, concurrency=concurrency)
        self._plan.limits = dict(self._random.choice(_QUEUE_LIMITS))
        self._plan.latency = self._random.choice((0.001, 0.005))

    def plan(self) -> Plan:
        random = self._random
        holds = (self._hold_lane, self._hold_lane, self._hold_key, self._hold_task, self._refuse_key)
        events = list(random.choice(holds)())
        events += [Event(self._time(), "inspect")]
        if random.random() < 0.25:  # A fault excuses most waits.
            events.append(Event(self._time(), random.choice(_FAULTS), worker=0, seconds=random.choice((0.1, 1, 4))))
        self._plan.events = sorted(events, key=lambda event: event.at)
        return self._plan

    def _hold_lane(self) -> Iterator[Event]:
        """The lanes share a limit that the task declares, or that an operator sets, or both."""
        random, source = self._random, self._random.choice(("task", "task", "operator", "both"))
        if source != "operator":
            self._plan.tasks["a"] = {"limit": random.choice(_SHARED_LIMITS) | random.choice(({}, {"key": "key"}))}
        if source != "task":
            yield Event(0.4, "jobs.set_task_limits", task="a", options=random.choice(_CAPACITIES))
        backlog = self._enqueue(_START, random.randint(8, 12), "red")
        yield from (backlog, *self._enqueue_others(random.choice(("blue", "blue", None))))
        at = round(_START + random.random(), 4)
        match random.choice(("pause", "pause_for", "rate_limited", "concurrency", "default concurrency", "rate")):
            case "pause":
                yield from (Event(at, "lanes.pause", lane="red"), Event(at + _DURATION, "lanes.resume", lane="red"))
            case "pause_for":
                yield Event(at, "lanes.pause_for", lane="red", seconds=_DURATION)
            case "rate_limited":
                for call in backlog.calls[2:5]:
                    call.outcomes = ["rate_limited"] * 2
            case "rate":
                yield Event(random.choice((0.4, at)), "lanes.set_limits", lane="red", options={"rate": "1/s"})
            case kind:
                if kind == "concurrency":
                    yield Event(0.4, "lanes.set_limits", lane="red", options={"concurrency": 1})
                else:
                    self._plan.limits["lane_concurrency"] = 1
                yield self._enqueue(at, 1, "red", task="b", work=_DURATION)

    def _hold_key(self) -> Iterator[Event]:
        """The keys share the limits of a lane or of the queue, and perhaps an operator's."""
        random = self._random
        limit = random.choice(_TIGHT_LIMITS) | {"key": "key"} | random.choice(({}, {}, {"per_lane": True}))
        self._plan.tasks["a"] = {"limit": limit}
        self._plan.limits |= random.choice(_LANE_LIMITS)
        if random.random() < 0.3:
            yield Event(0.4, "jobs.set_task_limits", task="a", options={"rate": "5/s"})
        backlog = self._enqueue(_START, random.randint(12, 18), "red")
        backlog.calls[0].work = _DURATION
        yield backlog
        for key in range(1, 6):
            yield self._enqueue(self._time(), 1, "red", key=key)

    def _refuse_key(self) -> Iterator[Event]:
        """A service refuses the jobs of one key, some of them more often than `max_pauses`."""
        random = self._random
        limit = random.choice([*_SHARED_LIMITS, {"concurrency": 4}, {"concurrency": 4}, {"ordered": True}])
        self._plan.tasks["a"] = {"limit": limit | {"key": "key"}}
        self._plan.limits |= random.choice([{}, *_LANE_LIMITS])
        backlog = self._enqueue(_START, random.randint(4, 10), "red", work=random.choice((0.1, 0.4)))
        for call in backlog.calls[: random.randint(1, 4)]:
            call.outcomes = [KEY_LIMITED] * random.randint(1, 4) + random.choice(([], [], ["error"], ["snooze"]))
        yield backlog
        for key in (0, 1, 1, 2):
            yield self._enqueue(self._time(), 1, random.choice(("red", "blue")), key=key)
        for _ in range(random.choice((0, 1, 2))):  # It may hit the job that tries first.
            name = random.choice((*_FAULTS, "partition", "jobs.cancel"))
            state = random.choice(("active", "blocked")) if name == "jobs.cancel" else None
            yield Event(self._time(), name, state=state, worker=0, seconds=random.choice((0.1, 4)), races=True)

    def _hold_task(self) -> Iterator[Event]:
        """Two tasks share a limit, and an operator holds back one of them."""
        random = self._random
        limit = random.choice(_SHARED_LIMITS) | {"name": "shared"}
        self._plan.tasks = {"a": {"limit": limit}, "b": {"limit": limit}}
        self._plan.limits |= random.choice(({}, {}, *_LANE_LIMITS))
        at, lanes = random.choice((0.4, _START + 0.3)), ("red", "red", "blue", None)
        if random.random() < 0.3:
            yield from (Event(at, "jobs.pause_task", task="a"), Event(at + _DURATION, "jobs.resume_task", task="a"))
        else:
            yield Event(at, "jobs.set_task_limits", task="a", options={"rate": "1/s"})
        yield self._enqueue(_START, random.randint(8, 12), random.choice(lanes))
        yield from self._enqueue_others(random.choice(lanes), task="b")

    def _enqueue_others(self, lane: str | None, task: str = "a") -> list[Event]:
        """Return a second backlog, or jobs that arrive one by one."""
        if self._random.random() < 0.6:
            return [self._enqueue(round(_START + self._random.random(), 4), 12, lane, task=task)]
        return [self._enqueue(self._time(), 1, lane, task=task) for _ in range(5)]

    def _enqueue(
        self, at: float, jobs: int, lane: str | None, *, task: str = "a", key: int = 0, work: float = 0.1
    ) -> Event:
        calls = [Call(next(self._numbers), task, key, {"lane": lane} if lane else {}, work=work) for _ in range(jobs)]
        for call in calls if "cost" in self._plan.tasks[task].get("limit", {}) else ():
            call.cost = self._random.choice((1, 1, 2, 7))
        return Event(at, "enqueue_many", calls)

    def _time(self) -> float:
        return round(_START + 0.1 + (_DURATION - 2) * self._random.random(), 4)
