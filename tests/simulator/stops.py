"""Plans in which long jobs are stopped while they run, often for several reasons at once."""

from itertools import count
from random import Random

from tests.simulator.plan import Call, Event, Options, Plan

_STEPS: tuple[list[str], ...] = ([], [], [], ["step"], ["step"] * 5, ["step", "sleep"], ["iterate", "step", "iterate"])
_FAULTS = ("deploy", "deploy", "deploy", "kill", "freeze", "partition")


def plan_stops(seed: int) -> Plan:
    """Return a plan with one or two rounds of jobs, which meet timeouts, cancellations, shutdowns and lost leases."""
    random, numbers, events = Random(f"stops {seed}"), count(1), list[Event]()
    choices: list[list[Options]] = [
        [{}, {}, {"max_size": 2, "max_wait": 0.2}],
        [{"max_attempts": 1}, {"max_attempts": 2}],
        [{}, {}, {}, {"timeout": 0.7}, {"timeout": 1.5}],
        [{}, {}, {}, {}, {"outlive_lease": True}],
        [{}, {}, {"cancel_timeout": 3.5}],
    ]
    tasks = {task: {name: value for each in choices for name, value in random.choice(each).items()} for task in "ab"}
    for start in (0.5, 7)[: random.randint(1, 2)]:
        for task, options in tasks.items():
            calls = [_create_call(next(numbers), task, options, random) for _ in range(2)]
            events.append(Event(start, random.choice(("enqueue_many", "task_by_name")), calls))
            for call in calls[: random.choice((0, 0, 1, 2))]:
                events.append(Event(start + random.uniform(0.05, 3), "jobs.cancel", job=call.number))
        for kind in random.choices(_FAULTS, k=random.choice((1, 1, 2))):
            at = start + random.choice((0.02, 1, 2)) * random.random()
            events.append(Event(at, kind, worker=0, seconds=random.choice((0, 0.1) if kind == "deploy" else (1, 4))))
        if random.random() < 0.3:  # The new workers disagree with the stored jobs about their attempts.
            changed = tasks["a"] | {"max_attempts": 3 - tasks["a"]["max_attempts"]}
            events.append(Event(start + 0.001, "deploy", task="a", options=changed))
        if random.random() < 0.3:
            events.append(Event(start + 6, "bulk.retry", state="dead"))
    if random.random() < 0.3:  # A platform kills each worker that it stops, until the jobs have to pay for that.
        events += [Event(15, "enqueue_many", [Call(next(numbers), "a", work=9)])]
        for at in range(18, 18 + 8 * random.choice((2, 5, 5)), 8):
            events += [Event(at, "deploy"), Event(at + 0.6, "kill", worker=0, options={"old": True})]
    for event in events:
        event.at = round(event.at, 4)
    return Plan(
        seed,
        tasks,
        sorted(events, key=lambda event: event.at),
        workers=random.choice((1, 1, 2)),
        hooks=random.random() < 0.5,
        failover_grace=random.choice((0, 10)),
        latency=random.choice((0.001, 0.005)),
    )


def _create_call(number: int, task: str, declared: Options, random: Random) -> Call:
    return Call(
        number,
        task,
        options=random.choice(({}, {}, {}, {"max_attempts": 1}, {"max_attempts": 2})),
        steps=[] if "max_size" in declared else list(random.choice(_STEPS)),
        work=random.choice((0.4, 2.2, 4.4, 9)),
        outcomes=random.choice(([], [], [], ["error"], ["snooze"])),
        cleanup=random.choice((0, 0.3, 0.8)),
        waits=random.random() < 0.5,
    )
