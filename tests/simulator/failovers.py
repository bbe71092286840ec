"""Plans in which failovers undo recent writes. `checks/failovers.py` judges them."""

from itertools import count
from random import Random

from tests.simulator.plan import FAILOVER, SYNC, Call, Event, Options, Plan
from tests.simulator.programs import generate_program

_TASKS: dict[str, Options] = {
    "plain": {},
    "once": {"max_attempts": 1},
    "ordered": {"limit": {"ordered": True}},
    "limited": {"limit": {"concurrency": 2}},
    "batch": {"max_size": 2, "max_wait": 0.2},
}
_KINDS: tuple[Options, ...] = ({}, {}, {SYNC: True}, {SYNC: True, "interruptible": True})
_STEPS = (
    ["step"] * 3,
    ["step"] * 8,
    ["step", "step", "wait_for_signal", "step"],
    ["step", "sleep", "step"],
    ["step", "wait_for", "step"],
    ["checkpoint", "iterate", "progress", "log"],
)
_ROUTES = ("enqueue", "enqueue", "enqueue_sync", "enqueue_many", "outbox", "chain", "chord", "always")
_OTHER_FAULTS = ("kill", "freeze", "partition", "lose_replies", "deploy")


def plan_failovers(seed: int) -> Plan:
    """Return a plan with one to three failovers, and with work under way at each."""
    return _Generator(seed).plan()


class _Generator:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._random = random = Random(f"failovers {seed}")
        self._numbers = count(1)
        self._tasks = sorted({"plain", *random.sample(sorted(_TASKS), 2)})
        self._routes = random.sample(_ROUTES, 3)

    def plan(self) -> Plan:
        random, events, at = self._random, list[Event](), 2.0
        for _ in range(random.randint(1, 3)):
            failover = Event(at, FAILOVER, seconds=random.choice((0.2, 0.5, 0.5, 0.8, 2.5)))
            failover.options = {"downtime": random.choice((0, 0, 0.1, 1, 4)), "detached": random.random() < 0.5}
            events += [failover, *self._aim_at_a_claim(failover), *self._surround(failover)]
            at += failover.seconds + failover.options["downtime"] + random.choice((0.3, 2, 4))
        if random.random() < 0.3:
            kind, seconds = random.choice(_OTHER_FAULTS), random.choice((0.1, 1, 5))
            events.append(Event(random.uniform(1, at), kind, worker=random.randrange(3), seconds=seconds))
        for event in events:
            event.at = round(event.at, 4)
        return Plan(
            self._seed,
            {name: _TASKS[name] | random.choice(_KINDS) for name in self._tasks},
            sorted(events, key=lambda event: event.at),
            workers=random.choice((1, 1, 2, 3)),
            concurrency=random.choice((2, 4, 8)),
            hooks=random.random() < 0.2,
            failover_grace=random.choice((0, 60, 60)),
            latency=random.choice((0.001, 0.005, 0.02)),
            durability=random.choice(("memory", "default", "replicated")),
        )

    def _aim_at_a_claim(self, failover: Event) -> list[Event]:
        """Return a job that the replica has, which is claimed during the lag and runs beyond the failover."""
        call = self._call("once" if "once" in self._tasks and self._random.random() < 0.6 else "plain")
        call.options = {"delay": round(0.3 + failover.seconds * self._random.uniform(0.1, 0.6), 3)}
        call.work = failover.seconds + self._random.choice((0.1, 1, 3))
        call.blocks = self._random.random() < 0.3
        return [Event(failover.at - 0.3, self._random.choice(("enqueue", "enqueue", "task_by_name")), [call])]

    def _surround(self, failover: Event) -> list[Event]:
        """Return enqueues and actions from shortly before the lag until just after the failover."""
        random, events = self._random, list[Event]()
        for _ in range(random.randint(1, 5)):
            route, task = random.choice(self._routes), random.choice(self._tasks)
            is_workflow = route in ("chain", "chord", "always")
            size = 1 if route in ("enqueue", "enqueue_sync") else random.randint(2, 3)
            calls = [self._call("plain" if is_workflow else task) for _ in range(size)]
            events.append(Event(at := failover.at + random.uniform(-1.2, failover.seconds + 0.2), route, calls))
            if not is_workflow and random.random() < 0.4:
                action = "jobs.signal" if "wait_for_signal" in calls[-1].steps else "jobs.cancel"
                events.append(Event(at + random.uniform(0.1, 1), action, job=calls[-1].number, remote=True))
        return events

    def _call(self, task: str) -> Call:
        random = self._random
        call = Call(next(self._numbers), task, work=random.choice((0, 0.1, 0.1, 0.6)), waits=random.random() < 0.5)
        call.outcomes = random.choice(([], [], [], [], ["error"], ["retry"], ["snooze"], ["fail"]))
        if task != "batch" and (kind := random.random()) < 0.5:
            call.emits = random.random() < 0.2
            if kind < 0.1:
                call.program, call.outcomes = generate_program(random, is_short=True), []
            else:
                call.steps = list(random.choice(_STEPS))
        return call
