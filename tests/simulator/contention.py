"""Plans in which lanes with jobs of unequal length compete for few slots, for long enough to show an unfair share."""

from itertools import count
from random import Random

from tests.simulator.plan import MAIN, OTHER, Call, Event, Options, Plan

_BATCH_TASKS: list[Options] = [
    {"max_size": 2, "max_wait": 0.2},
    {"max_size": 2, "max_wait": 0.2, "per_lane": True},
    {"max_size": 4, "max_wait": 0.2, "per_lane": True},
    {"max_size": 3, "per_lane": True},
]
_TASKS: list[Options] = [{}, {}, {}, {}, {"limit": {"concurrency": 2}}, *_BATCH_TASKS]
_LIMITS: list[Options] = [
    {},
    {},
    {},
    {"lane_concurrency": 1},
    {"lane_concurrency": 2},
    {"concurrency": 2},
    {"rate": "5/s"},
]
_LANE_LIMITS: list[Options] = [{"concurrency": 1}, {"rate": "2/s"}]
_DISTURBANCES = (
    *("kill", "kill", "deploy", "deploy", "freeze", "lose_replies", "outage", "full", "evict", "jobs.pause_for"),
    *("jobs.pause", "lanes.pause", "lanes.pause_for", "lanes.set_weight", "lanes.set_limits"),
)


def plan_contention(seed: int) -> Plan:
    """Return a plan with a lane of slow jobs, one of fast jobs, one that returns with a backlog, and quiet ones.

    The backlogs belong to the task `a`. The quiet lanes may use a task `b` instead, which cannot join a batch of `a`.
    """
    random, numbers = Random(seed), count(1)
    workers, concurrency = random.choice(((1, 1), (1, 1), (1, 2), (1, 2), (2, 1), (2, 1), (3, 1), (2, 2)))
    size = 8 + 3 * workers * concurrency
    duration = size / (workers * concurrency)
    slow, fast, late = lanes = random.sample(("red", "blue", "green", None), 3)
    priorities, failure_rate = random.choice(((0,), (0, 0, 5))), random.choice((0, 0, 0.2))

    tasks = {"a": random.choice(_TASKS)}
    if random.random() < 0.4:
        tasks["b"] = random.choice([{}, *_BATCH_TASKS]) | {"queue": random.choice((MAIN, MAIN, OTHER))}
    quiet_task = "b" if "b" in tasks else "a"
    backlog = size * tasks["a"].get("max_size", 1)

    def enqueue(at: float, lane: str | None, jobs: int, *lengths: float, task: str = "a") -> Event:
        calls = [Call(next(numbers), task, work=random.choice(lengths)) for _ in range(jobs)]
        for call in calls:
            call.options = {"priority": random.choice(priorities)} | ({"lane": lane} if lane else {})
            call.outcomes = [random.choice(("error", "fail", "snooze"))] if random.random() < failure_rate else []
        return Event(round(at, 4), "enqueue_many", calls)

    events = [
        enqueue(0.5, slow, backlog, *random.choice(((0.95,), (1.1,), (2,), (0.1, 1.1, 1.1, 1.1)))),
        enqueue(0.5 + random.random(), fast, size, *random.choice(((0.01,), (0.1,), (0.05, 0.3)))),
        enqueue(0.6, late, 1, 0.1),
        enqueue(1 + duration * random.uniform(0.5, 0.9), late, random.choice((1, size - 4)), 0.95),
        *(enqueue(1 + duration * random.random(), f"quiet{index}", 1, 0.05, task=quiet_task) for index in range(2)),
    ]
    named = [lane for lane in lanes if lane]
    if random.random() < 0.4:
        events.append(Event(0.5, "lanes.set_weight", lane=random.choice(named), options={"weight": 5}))
    for name in random.choices(_DISTURBANCES, k=random.randint(0, 3)):
        events += _disturb(name, round(0.6 + duration * random.random(), 4), random.choice(named), random)
    return Plan(
        seed,
        tasks,
        sorted(events, key=lambda event: event.at),
        workers=workers,
        concurrency=concurrency,
        limits=random.choice(_LIMITS),
        latency=random.choice((0.001, 0.005)),
    )


def _disturb(name: str, at: float, lane: str, random: Random) -> list[Event]:
    event = Event(at, name, lane=lane if name.startswith("lanes.") else None, seconds=random.choice((0.1, 1, 5)))
    if name in ("kill", "freeze", "lose_replies"):
        event.worker = random.randrange(3)
    elif name.startswith("lanes.set"):
        event.options = {"weight": 3} if name == "lanes.set_weight" else random.choice(_LANE_LIMITS)
    elif name.endswith("pause"):
        return [event, Event(round(at + event.seconds, 4), name.replace("pause", "resume"), lane=event.lane)]
    return [event]
