"""Turns a seed into a plan. Each seed enables only a few features and uses them heavily, so that rare pairs meet."""

from bisect import insort
from collections.abc import Callable, Iterator
from copy import deepcopy
from itertools import count
from random import Random
from typing import Any

from msgspec.structs import replace

from tests.simulator import actions
from tests.simulator.application import FINAL_LOOKUP_ERROR, OUTCOMES, STEPS
from tests.simulator.backlogs import plan_backlogs
from tests.simulator.contention import plan_contention
from tests.simulator.failovers import plan_failovers
from tests.simulator.jumps import plan_faults, plan_jump
from tests.simulator.openings import OPENINGS, Opening
from tests.simulator.plan import (
    FIRST_COPY,
    KEY_LIMITED,
    LEASE,
    MAIN,
    OTHER,
    PAUSE_KEY,
    REFUSAL,
    REFUSAL_CODES,
    RERUN,
    RESUME_KEY,
    SYNC,
    TAG,
    UNAWAITED_SIGNALS,
    Call,
    Event,
    Options,
    Plan,
    name_steps,
)
from tests.simulator.producer import SHAPES
from tests.simulator.programs import generate_program
from tests.simulator.runner import FAULTS
from tests.simulator.stops import plan_stops

_MAX_WORK = 9
"""After this many seconds of work, calls are short: a long wait for the last jobs costs time and shows little."""
_MAX_EMITTING_CALLS = 10
_KEY_SETTINGS = (
    ("old",),
    ("new,old",),
    ("old", "old,new", "new,old"),
    ("none", "none,old", "old,none"),
    ("none,old", "old,none"),
    ("old,none", "old"),
)
_LANES = ("red", "blue")
_RATES = ("2/s", "5/s", "2/s burst 3")
_WAITING = ("delayed", "retrying", "blocked", "pending")

# A seed draws from each of these lists. A feature that is listed twice is twice as likely.
_MECHANISMS = (
    "ordered",
    "ordered",
    "concurrency",
    "rate",
    "quota",
    "unique",
    "debounce",
    "debounce",
    "steps",
    "signals",
    "batch",
)
_SETTINGS = (
    *("delays", "timeouts", "expiry", "priority", "priority", "lanes", "lanes", "tags", "payloads", "queue_limits"),
    *("backlog", "backlog", "shards", "two_queues", "hooks", "hooks", "snoozes"),
)
_ROUTES = ("enqueue_many", "enqueue_many", "enqueue_sync", "task_by_name", "outbox", "schedule", "workflow", "workflow")
_ACTION_GROUPS = (
    ("jobs.cancel",),
    ("jobs.cancel", "bulk.cancel"),
    ("jobs.remove",),
    ("jobs.remove", "bulk.remove", "jobs.trim_dead", "jobs.free_memory"),
    ("jobs.reprocess", "bulk.retry"),
    ("bulk.retry",),
    ("jobs.promote_now", "jobs.reschedule", "bulk.run_now"),
    ("jobs.purge",),
    ("bulk.move",),
    ("bulk.rerun",),
    ("bulk.rerun", "bulk.rerun", "bulk.cancel", "bulk.remove", "bulk.retry"),
    ("jobs.pause", "jobs.pause_for", "jobs.resume", "jobs.set_limits", "jobs.repair"),
    ("jobs.pause_task", "jobs.resume_task"),
    ("jobs.pause_task", "jobs.resume_task", "jobs.set_task_limits"),
    ("jobs.set_task_limits",),
    tuple(actions.ON_WORKERS),
)
_RELATED = {
    "backlog": ["enqueue_many"],
    "queue_limits": ["lanes"],
    "signals": ["jobs.signal"] * 3,
    "lanes": [name for name in actions.ACTIONS if name.startswith("lanes.")],
    "workflow": list(actions.ON_WORKFLOWS),
    "schedule": list(actions.ON_SCHEDULES),
}
# Most seeds have one task with one key, one mechanism, and what that has rules for. They reach deeper states.
_COMPANIONS = {
    "ordered": (
        *("bulk.retry", "bulk.retry enqueue_many", "failures jobs.reprocess", "failures workflow workflow"),
        *(
            "delays jobs.cancel",
            "jobs.remove jobs.purge",
            "backlog enqueue_many",
            "priority steps",
            "deploy",
            "kill",
            "expiry delays",
        ),
    ),
    "concurrency": (
        *("priority", "priority enqueue_many", "jobs.cancel jobs.remove", "jobs.set_task_limits", "backlog lanes"),
        *("jobs.pause_task jobs.resume_task", "jobs.promote_now jobs.reschedule", "kill freeze"),
        *("bulk.rerun priority lanes", "bulk.rerun deploy"),
    ),
    "quota": (
        *("enqueue_many priority", "enqueue_many lanes", "concurrency", "rate", "ordered", "debounce", "batch"),
        *("jobs.cancel", "jobs.set_task_limits", "bulk.rerun", "deploy", "kill", "failures steps", "workflow"),
    ),
    "rate": (
        "enqueue_many priority",
        "concurrency",
        "jobs.cancel",
        "jobs.set_task_limits",
        "queue_limits",
        "bulk.rerun",
    ),
    "unique": (
        *(
            "delays priority",
            "delays",
            "priority jobs.pause",
            "delays expiry",
            "jobs.cancel",
            "jobs.remove",
            "failures jobs.reprocess",
            "schedule",
        ),
        *("concurrency priority", "steps", "jobs.cancel", "jobs.pause_task"),
    ),
    "debounce": (
        *("jobs.cancel", "jobs.cancel jobs.remove", "steps", "jobs.pause_task jobs.resume_task", "delays tags"),
        *("failures jobs.reprocess", "jobs.promote_now", "hooks snoozes", "expiry", "jobs.pause_task"),
    ),
    "steps": ("jobs.cancel jobs.reprocess", "failures jobs.reprocess", "kill freeze deploy", "timeouts", "bulk.move"),
    "expiry": (
        *("failures hooks", "snoozes", "snoozes lanes", "failures steps", "signals", "deploy", "kill freeze"),
        *("failures batch", "failures unique", "failures rate", "failures schedule", "failures bulk.retry"),
    ),
    "signals": ("steps", "lanes priority", "jobs.cancel", "concurrency", "delays", "steps lose_replies"),
    "bulk.rerun": (
        *("priority tags lanes", "backlog enqueue_many", "queue_limits lanes", "shards payloads", "steps schedule"),
        *("failures jobs.reprocess jobs.remove", "jobs.cancel", "lose_replies partition", "deploy ordered", "workflow"),
    ),
    "full": (
        *("ordered failures", "concurrency lanes", "rate queue_limits", "unique", "debounce", "steps", "hooks"),
        *("workflow", "schedule", "outbox", "evict", "jobs.cancel jobs.remove", "failures bulk.retry bulk.move"),
    ),
    "evict": ("ordered", "concurrency", "rate", "unique", "steps", "hooks", "workflow", "outbox", "bulk.rerun", "kill"),
    "hooks": (
        *("jobs.cancel jobs.cancel jobs.reprocess", "expiry queue_limits jobs.reprocess", "failures bulk.move"),
        *(
            "workflow jobs.cancel jobs.remove",
            "failures workflow workflows.retry workflows.cancel",
            "jobs.purge delays",
        ),
    ),
}
_DURATIONS = ((0, 0.1, 0.4), (0.1, 0.4, 1.3), (0.4, 1.3), (0, 0.01), (0, 0.1, 0.1, 4.4))
_STATES = {
    "cancel": (*_WAITING, "delayed", "active", "active"),
    "remove": (*_WAITING, "active", "active", "dead"),
    "reprocess": ("dead",),
    "retry": ("dead", "dead", "dead", "retrying"),
    "promote_now": _WAITING[:3],
    "reschedule": _WAITING[:3],
    "rerun": ("completed",),
    "run_now": (*_WAITING[:2], "pending"),
    "move": (*_WAITING, "dead"),
    "reassign": ("pending",),
    "signal": ("delayed", "active", "active"),
}
_ROUTE_OPTIONS = {
    "workflow": {"queue", "lane", "priority", "max_attempts", "timeout", "headers", "delay"},
    "schedule": {"queue", "lane", "priority", "max_attempts", "timeout", "headers", "tags", "expires_in", "unique_key"},
}


def generate(seed: int, *, only_programs: bool = False) -> Plan:
    if seed % 10 == 3 and not only_programs:
        return _choose_executors(plan_failovers(seed), seed)
    if only_programs or seed % 8 == 0:
        plan = _plan_programs(seed)
    elif seed % 20 == 7:
        plan = plan_stops(seed)
    elif seed % 10 == 1:
        plan = plan_backlogs(seed)
    else:
        plan = plan_contention(seed) if seed % 10 == 5 else _Generator(seed).plan()
    _add_reruns_from_steps(plan, Random(f"reruns {seed}"))
    random = Random(f"data {seed}")  # These two features combine with every other.
    _add_output(plan, random)
    if random.random() < 0.35:
        _add_encryption(plan, random)
    _add_erasure(plan, Random(f"erasure {seed}"))
    _add_retention(plan, seed)
    _add_threads(plan, Random(f"threads {seed}"))
    _add_interruptible(plan, Random(f"interruptible {seed}"))
    _add_late_signals(plan, Random(f"late {seed}"))
    _add_write_refusals(plan, Random(f"refusals {seed}"))
    plan.siblings = seed % 10 == 2
    if seed % 25 == 24:
        plan.jump = plan_jump(Random(f"clock {seed}"))
        plan.jump.faults = plan_faults(Random(f"clock faults {seed}"), plan.jump, FAULTS)
    if Random(f"durability {seed}").random() < 0.1:
        plan.durability = "replicated"
    _add_caps(plan, Random(f"caps {seed}"))
    _repeat_rate_limits(plan, Random(f"rate limits {seed}"))
    _erase_completed_jobs(plan, Random(f"completed {seed}"))
    _kill_during_shutdowns(plan, Random(f"kills {seed}"))
    _pause_keys(plan, Random(f"keys {seed}"))
    _add_streams(plan, Random(f"streams {seed}"))
    _add_lookups(plan, Random(f"lookups {seed}"))
    _list_delays(plan, Random(f"delays {seed}"))
    _remove_timeouts(plan, Random(f"no timeouts {seed}"))
    return _choose_executors(plan, seed)


def _choose_executors(plan: Plan, seed: int) -> Plan:
    """Have some `def` tasks name threads, chosen separately for each release, and give some workers task processes."""
    random = Random(f"executors {seed}")
    # The shares of worker time that a plan of contention expects need every slot to be usable.
    in_threads = 1 if seed % 10 == 5 else random.choices((0, 0.5, 1), (8, 11, 1))[0]
    plan.task_processes = random.random() < 0.9
    for options in (*plan.tasks.values(), *(event.options for event in plan.events)):
        if SYNC in options and random.random() < in_threads:
            options["executor"] = "thread"
        elif SYNC in options and plan.task_processes and random.random() < 0.15:
            options["reuse_process"] = False
    return plan


def _pause_keys(plan: Plan, random: Random) -> None:
    """In a third of the plans with a limit, have jobs or an operator pause its keys, amid whatever else happens."""
    calls = [(event.at, call) for event in plan.events for call in event.calls if "limit" in plan.tasks[call.task]]
    if not calls or random.random() < 0.67:
        return
    for _, call in random.choices(calls, k=random.randint(0, 4)):
        if not call.program:
            call.outcomes = [KEY_LIMITED] * random.choice((1, 1, 2, 3)) + call.outcomes
    for at, call in random.choices(calls, k=random.choice((0, 0, 1, 2))):
        options = plan.tasks[call.task] | call.options
        pause = Event(round(at + random.uniform(-0.2, 1), 4), PAUSE_KEY, task=call.task)
        pause.queue, pause.seconds = options.get("queue", MAIN), random.choice((0, 0.3, 2))
        pause.lane = options.get("lane", "") if "per_lane" in options["limit"] else None
        pause.options = {"key": call.key} if "key" in options["limit"] else {}
        resume = replace(pause, at=round(pause.at + random.uniform(0.1, 3), 4), do=RESUME_KEY, seconds=0)
        for event in (pause, resume)[: random.randint(1, 2)]:
            insort(plan.events, event, key=lambda each: each.at)


def _add_streams(plan: Plan, random: Random) -> None:
    """Have half of the loops read a generator, whose items may change before or after the last finished one."""
    for call in plan.calls.values():
        if "iterate" in call.steps and random.random() < 0.5:
            call.later_items = random.choice(([0, 1, 2], [0, 1, 2], [0, 7, 2], [7, 1, 2], [1, 0, 2], [1, 2], []))


def _add_lookups(plan: Plan, random: Random) -> None:
    """Have some jobs report progress, and some callers keep only the id. That finds no job that is in the outbox."""
    reporting, by_id = random.choice((0, 0, 0.5)), random.choice((0, 0.5))
    for call in plan.calls.values():
        call.by_id = call.waits and not plan.has_outbox and random.random() < by_id
        if not call.program and "max_size" not in plan.tasks[call.task] and random.random() < reporting:
            call.steps = [*call.steps, "progress"]


def _list_delays(plan: Plan, random: Random) -> None:
    """Give some tasks a list as their backoff. The longer list needs more attempts than the workers' default."""
    for name, options in plan.tasks.items():
        failing = [call for call in plan.calls.values() if call.task == name and "error" in call.outcomes]
        if failing and options.get("max_attempts", 3) > 2 and random.random() < 0.4:
            is_long = "max_attempts" not in options and random.random() < 0.5
            plan.tasks[name] = options | {"backoff": [0.1, 1.2, 0.1, 0.4] if is_long else [1.2, 0.1]}
            failing[0].outcomes = ["error"] * random.choice((1, 2, 4)) + failing[0].outcomes


def _remove_timeouts(plan: Plan, random: Random) -> None:
    """Exempt some calls from the timeout of their task. The decorator of a schedule takes no such option."""
    names = {"timeout", "hard_timeout"}
    for call in (call for event in plan.events if "declared" not in event.options for call in event.calls):
        if names & plan.tasks[call.task].keys() and not names & call.options.keys() and random.random() < 0.2:
            call.options = call.options | {"timeout": None}


def _kill_during_shutdowns(plan: Plan, random: Random) -> None:
    """Have the platform kill the old workers of some deploys before their jobs have finished."""
    kills = [
        Event(round(event.at + event.seconds + random.uniform(0, 1.5), 4), "kill", worker=0, options={"old": True})
        for event in plan.events
        if event.do == "deploy" and random.random() < 0.4
    ]
    plan.events = sorted([*plan.events, *kills], key=lambda event: event.at)


def _add_reruns_from_steps(plan: Plan, random: Random) -> None:
    """Rerun a durable job several times, each after an action that may end it, and before some that may race."""
    durable = [(event.at, call) for event in plan.events for call in event.calls if name_steps(call)]
    is_refused = "ordered" in str(plan.tasks) or any(event.do in SHAPES for event in plan.events)
    if not durable or random.random() < (0.8 if is_refused else 0.2):
        return
    at, call = random.choice(durable[:4])
    if call.steps:  # Give it a step to keep, and perhaps a reason to die.
        call.steps, call.outcomes = ["step", *call.steps], random.choice((call.outcomes, ["fail"]))
    steps, has_database = list(name_steps(call)), plan.has_outbox and call.task == "a"
    at += random.choice((0, 4, 8)) * bool(call.program)

    def add(name: str, seconds: float, options: Options, state: str | None = None) -> None:
        nonlocal at
        at = round(at + seconds * random.random(), 4)
        event = Event(at, name, state=state, options=options, races=random.random() < 0.1)
        event.job = None if state else random.choice((*[call.number] * 3, FIRST_COPY))
        event.remote = "transaction" not in options and random.random() < 0.3
        insort(plan.events, event, key=lambda each: each.at)

    for _ in range(random.randint(2, 4)):
        if random.random() < 0.3:
            add("jobs.cancel", 2, {})
        for index in range(random.randint(1, 4)):
            name = random.choice((RERUN, "jobs.reprocess", "jobs.cancel", "jobs.signal")) if index else RERUN
            seconds = random.choice((0.01, 0.03, 1)) if index else 5
            options: Options = {"force": True} if random.random() < 0.5 else {}
            if name == RERUN:
                step = random.choice(random.choice((steps, steps[1:3] or steps)))
                options |= {"allow_ambiguous": True} if random.random() < 0.6 else {}
                add(name, seconds, options | {"from_step": step}, random.choice((None, None, "dead", "completed")))
                continue
            if name != "jobs.reprocess":
                options = {"transaction": "commit"} if has_database and call.program else {}
            if name == "jobs.signal":
                options |= {"value": 100 + len(plan.events), "repeats": True} if call.program else {"value": index}
            add(name, seconds, options)


def _add_retention(plan: Plan, seed: int) -> None:
    plan.keeps_failures = Random(f"retention {seed}").random() < 0.25
    plan.policies_conflict = plan.keeps_failures and Random(f"policies {seed}").random() < 0.5
    plan.keeps_results = Random(f"results {seed}").random() < 0.25


def _add_late_signals(plan: Plan, random: Random) -> None:
    for event in plan.events:
        if event.do == "jobs.signal" and "transaction" not in event.options and random.random() < 0.4:
            event.options = event.options | {"late": True}


def _add_write_refusals(plan: Plan, random: Random) -> None:
    """Have the server refuse writes soon after an enqueue. Most refusals are too short to excuse a repeated step."""
    durable = [event.at for event in plan.events if any(call.steps or call.program for call in event.calls)]
    starts = durable or [event.at for event in plan.events if event.calls]
    if starts and random.random() < (0.5 if durable else 0.1):
        for start in random.choices(starts, k=random.choice((1, 1, 2))):
            at = start + random.choice((0.4, 0.4, 3)) * random.random()  # A job's first step takes up to 0.4 seconds.
            event = Event(round(at, 4), REFUSAL, seconds=random.choice((0.3, 1, 1, 5)))
            event.options = {"code": random.choice(("MISCONF", *REFUSAL_CODES))}
            insort(plan.events, event, key=lambda each: each.at)


def _repeat_rate_limits(plan: Plan, random: Random) -> None:
    """Make a few jobs raise `RateLimited` more often than `max_pauses`."""
    calls = [call for event in plan.events for call in event.calls if "rate_limited" in call.outcomes]
    for call in calls[:3]:
        call.outcomes = ["rate_limited"] * random.choice((0, 2, 3)) + call.outcomes


def _add_caps(plan: Plan, random: Random) -> None:
    if random.random() < (0.6 if OTHER in plan.queues else 0.1):
        queues = random.choice(([MAIN], [MAIN], [MAIN, OTHER]))
        plan.caps = {queue: random.choice((1, 1, 2, 3)) for queue in queues}
    if random.random() < (0.4 if OTHER in plan.queues else 0.1):
        plan.model_queues = random.choice(([MAIN, OTHER], [MAIN, OTHER], [MAIN]))
        plan.model_concurrency = random.choice((1, 1, 2, 3))


def _add_erasure(plan: Plan, random: Random) -> None:
    plan.erases = random.random() < 0.25
    for event in plan.events:
        share = {"bulk.remove": 0.5, "jobs.remove": 0.25}.get(event.do, 0)
        if event.state not in (None, "completed") and random.random() < share:
            event.do, event.job = "bulk.erase", None


def _erase_completed_jobs(plan: Plan, random: Random) -> None:
    calls = [(event.at, call) for event in plan.events for call in event.calls]
    if calls and plan.history and random.random() < 0.25:
        for at, call in random.choices(calls, k=3):
            event = Event(round(at + random.uniform(0, 3), 3), "erase_completed", task=call.task)
            event.races = random.random() < 0.5
            insort(plan.events, event, key=lambda each: each.at)


def _add_threads(plan: Plan, random: Random) -> None:
    """Make half of the tasks `def` functions, which a deploy may change, and vary what can interrupt a call."""
    for name in plan.tasks:
        is_sync = random.random() < 0.5
        plan.tasks[name] = plan.tasks[name] | ({SYNC: True} if is_sync else {})
        for event in plan.events:
            if event.do == "deploy" and event.task == name and is_sync != (random.random() < 0.2):
                event.options = event.options | {SYNC: True}
    blocking, enqueuing, timed = (random.choice(shares) for shares in ((0, 0.3, 0.7), (0, 0, 0.5), (0, 0, 0.5)))
    timed *= all(event.do != "consume" for event in plan.events)  # A low-level consumer does not count failures.
    for event in plan.events:
        for call in event.calls:
            call.blocks = call.work > 0 and random.random() < blocking
            is_single = "max_size" not in plan.tasks[call.task]
            call.enqueues = is_single and random.random() < enqueuing
            if SYNC in plan.tasks[call.task] and "declared" not in event.options and random.random() < timed:
                _aim_timeout(plan, call, random)
            call.ignores_timeout = is_single and "timeout" in f"{plan.tasks}{call.options}" and random.random() < 0.3


def _add_interruptible(plan: Plan, random: Random) -> None:
    """Make half of the `def` tasks interruptible, chosen separately for each release."""
    for options in (*plan.tasks.values(), *(event.options for event in plan.events)):
        if SYNC in options and random.random() < 0.5:
            options["interruptible"] = True


def _aim_timeout(plan: Plan, call: Call, random: Random) -> None:
    """Let a timeout fall into a round trip at the start of a run, or at the end of its first step."""
    if (call.steps or call.enqueues) and "checkpoint" not in call.steps and "hard_timeout" not in call.options:
        start = random.choice((0, 0.4, 0.4)) if call.steps[:1] == ["step"] else 0
        call.options = call.options | {"timeout": round(start + 0.001 + 5 * plan.latency * random.random(), 3)}


def _add_output(plan: Plan, random: Random) -> None:
    is_durable = any(call.steps or call.program for call in plan.calls.values())
    share = 0.7 if random.random() < (0.8 if is_durable else 0.3) else 0
    for call in plan.calls.values():
        is_chosen = "emit" in call.steps or (call.number <= _MAX_EMITTING_CALLS and random.random() < share)
        if is_chosen and call.steps.count("checkpoint") < 2:
            call.emits, call.reader = True, random.choice((None, "live", "resuming"))


def _add_encryption(plan: Plan, random: Random) -> None:
    plan.keys = list(random.choice(_KEY_SETTINGS))
    names, end = {event.do for event in plan.events}, plan.events[-1].at
    if "none" in plan.keys and names & {*SHAPES, "outbox", "schedule"}:  # The guide says to wait for these.
        del plan.keys[random.choice((0, -1))]
    if any("declared" in event.options or (event.do == "deploy" and not event.task) for event in plan.events):
        return
    if len(plan.keys) == 3:
        added = [Event(round(0.5 + share * end, 4), "deploy", seconds=0.1) for share in (0.1, 0.7)]
    elif plan.keys == ["new,old"] and "consume" not in names:
        added = [Event(round(0.3 + 0.5 * end * random.random(), 4), "missing_key", seconds=random.choice((1, 3)))]
    else:
        return
    plan.events = sorted([*plan.events, *added], key=lambda event: event.at)


def _plan_programs(seed: int) -> Plan:
    """Return a plan in which durable programs meet faults, timeouts, signals, cancellations and retries."""
    random = Random(seed)
    kind = random.choice(("plain", "plain", "plain", "unique", "unique", "workflow", "workflow"))
    events, has_database = _enqueue_programs(kind, random), random.random() < 0.25 and kind == "plain"
    calls = [call for event in events for call in event.calls]
    faults = random.choices((*FAULTS, "kill"), k=random.randint(0, 3))
    for name in (*faults, *random.choices(("jobs.cancel", "jobs.signal", "inspect"), k=random.randint(1, 4))):
        event = Event(round(0.6 + random.choice((1, 3, 6)) * random.random(), 4), name, races=random.random() < 0.2)
        if name in FAULTS:
            event.worker, event.seconds = random.choice((0, 0, 1)), random.choice((0.1, 1, 5))
        elif name != "inspect":
            event.job = random.choice(calls).number
            event.options = (
                {"value": 2 * len(events) + random.randint(1, 2), "repeats": True} if name == "jobs.signal" else {}
            )
            event.options |= {"transaction": random.choice(("commit", "rollback"))} if has_database else {}
        events.append(event)
    options: list[Options] = [{}, {}, {"lane": "red"}, {"limit": {"ordered": True}}, {"limit": {"concurrency": 1}}]
    if kind == "unique":
        rules: list[Options] = [{}, {}, {"until": "started"}, {"period": 2}]
        rules += [{"debounce": seconds} for seconds in (0.1, 0.1, 0.3)]
        options = [
            each | {"unique": random.choice(rules)} for each in options if "ordered" not in each.get("limit", {})
        ]
    events += _retry_programs(kind, calls, random)
    failures: list[Options] = [{}, {}, {}, {"max_attempts": 1}, {"max_attempts": 2}, {"timeout": 0.7}, {"timeout": 2.5}]
    return Plan(
        seed,
        {"a": random.choice(options) | random.choice(failures)},
        sorted(events, key=lambda event: event.at),
        workers=random.choice((1, 1, 2)),
        failover_grace=random.choice((0, 10)),
        stale_writes=random.random() < 0.25,
        latency=random.choice((0.001, 0.005)),
        hooks=random.random() < 0.5,
    )


def _enqueue_programs(kind: str, random: Random) -> list[Event]:
    calls = [
        Call(number + 1, "a", program=generate_program(random, is_short=kind != "plain"), waits=random.random() < 0.5)
        for number in range(random.choice({"plain": (1, 1, 2), "unique": (2, 3, 4), "workflow": (2, 2, 3)}[kind]))
    ]
    if kind == "unique":
        times = sorted([0.5, *(round(0.6 + 5 * random.random(), 4) for _ in calls[1:])])
        return [Event(at, "enqueue", [call]) for at, call in zip(times, calls, strict=True)]
    route = random.choice(list(SHAPES)) if kind == "workflow" else "enqueue_many"
    return [Event(0.5, route, calls)]


def _retry_programs(kind: str, calls: list[Call], random: Random) -> Iterator[Event]:
    """Yield retries, which may follow a cancellation while the job still runs, during its undos or once it is dead."""
    at = 0.6
    for _ in range(random.choice((0, 1, 2, 3))):
        is_whole, number = kind == "workflow" and random.random() < 0.7, random.choice(calls).number
        at = round(at + 3 * random.random(), 4)
        if random.random() < 0.5:
            yield Event(at, "workflows.cancel" if is_whole else "jobs.cancel", job=number)
        at = round(at + random.choice((0.1, 1, 3, 6)) * random.uniform(0.1, 1), 4)
        options = {name: True for name in ("force", "reset_attempts") if random.random() < 0.5}
        if is_whole:
            yield Event(at, "workflows.retry", job=number)
        elif random.random() < 0.7:
            yield Event(at, "jobs.reprocess", job=number, state="dead", options=options)
        else:
            yield Event(at, "bulk.retry", state="dead", options=options | {"cancelled": True})


class _Generator:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._random = Random(seed)
        self._is_focused = self._chance(0.65)
        self._opening = self._pick(*OPENINGS.values()) if self._is_focused and self._chance(0.5) else None
        names = self._focused_features() if self._is_focused else self._mixed_features()
        self._features = set(names)
        self._presence = 1 if self._is_focused else 0.85
        self._routes = ["enqueue", *(name for name in names if name in _ROUTES)]
        self._faults = [name for name in names if name in FAULTS]
        self._actions = [name for name in names if name in actions.ACTIONS]
        needs_dead_jobs = "failures" in names or "bulk.retry" in names
        self._failure_rate = 0.7 if needs_dead_jobs else self._pick(0, 0.2, 0.5)
        self._failure_rate *= "low_level" not in names
        self._failures = ["fail"] * 6 * needs_dead_jobs + ["error", "error", "lookup_error", "retry", "fail"]
        self._keys = 1 if self._is_focused else self._pick(1, 2, 3)
        self._durations = self._pick(*_DURATIONS[: 3 if self._is_focused else None])
        self._shards = self._pick(2, 3) if "shards" in self._features else 1
        self._total_work = 0.0
        self._numbers = count(1)
        self._events: list[Event] = []
        self._tasks = {name: self._task_options(name) for name in ("a" if self._is_focused else self._pick("a", "ab"))}

    def _focused_features(self) -> list[str]:
        if self._opening:
            return self._opening.features.split()
        if self._chance(0.12):  # Other faults would hide when a declaration takes effect.
            declaration = self._pick(["declared_schedule"], ["declared_limits", "queue_limits", "enqueue_many"])
            return [*declaration, *self._sample(("lanes", "ordered", "concurrency", "unique", "hooks"), 0, 1, 2)]
        if self._chance(0.05):  # A low-level consumer knows nothing of a task's options, so it meets few features.
            return ["low_level", "enqueue_many", *self._sample(("priority", "delays", "tags", "jobs.cancel"), 0, 1, 2)]
        mechanism = self._pick(*_COMPANIONS, "ordered", "ordered", "unique", "debounce", "bulk.rerun")
        companions = " ".join(self._sample(_COMPANIONS[mechanism], 1, 1, 2)).split()
        signals = ["jobs.signal"] * 3 if mechanism == "signals" else []
        return [mechanism, *companions, *signals, *self._sample(_SETTINGS, 0, 0, 1)]

    def _mixed_features(self) -> list[str]:
        names = [
            *self._sample(_MECHANISMS, 0, 1, 1, 2, 2, 3),
            *self._sample(_SETTINGS, 1, 2, 2, 3, 4),
            *self._sample(_ROUTES, 0, 1, 2, 2),
            *self._sample(FAULTS, 0, 0, 1, 1, 2),
            *(name for group in self._sample(_ACTION_GROUPS, 0, 1, 1, 2, 2, 3) for name in group),
        ]
        for feature, related in _RELATED.items():
            names += related if feature in names and self._chance(0.6) else []
        return names

    def plan(self) -> Plan:
        if len(self._tasks) > 1 and "limit" in self._tasks["a"] and self._chance(0.4):
            self._tasks["a"]["limit"]["name"] = "shared"
            self._tasks["b"]["limit"] = self._tasks["a"]["limit"]
        kinds: list[Callable[[float], Event]] = [self._enqueue] * 6 + [lambda at: Event(at, "inspect")] * (
            1 + 2 * self._is_focused
        )
        kinds += [self._action] * 5 * bool(self._actions) + [self._fault] * 2 * bool(self._faults)
        kinds += [lambda at: Event(at, "consume")] * 6 * ("low_level" in self._features)
        at = self._open(self._opening) if self._opening else 0.5
        race_rate = self._pick(0, 0.1, 0.3)
        fixed: dict[int, Callable[[float], Event]] = {0: self._enqueue}
        if self._features & {"declared_schedule", "declared_limits"}:
            fixed[2] = self._declaration
        for index in range(self._random.randint(0, 10) if self._opening else self._random.randint(8, 24)):
            self._events.append(fixed.get(index, self._pick(*kinds))(at))
            self._events[-1].races = index > 0 and self._chance(race_rate)
            at = round(at + self._pick(0.002, 0.02, 0.2, 0.6, 1.0, 1.6) * self._random.random(), 4)
        plan = Plan(
            seed=self._seed,
            tasks=self._tasks,
            events=self._events,
            workers=self._pick(1, 1, 2) if self._is_focused else self._pick(1, 2, 2, 3),
            concurrency=1 if "low_level" in self._features else self._pick(1, 2, 4, 4, 4),
            limits=self._declared_limits(),
            shards=self._shards,
            hooks="hooks" in self._features,
            history=self._chance(0.8) or "bulk.rerun" in self._actions,
            max_history=self._pick(0, 0, 0, 2, 5),
            failover_grace=self._pick(0, 10) if self._faults else 0,
            stale_writes=self._chance(0.25),
            latency=self._pick(0.001, 0.001, 0.005),
            obliterates=self._chance(0.15),
        )
        return replace(plan, concurrency=4, **deepcopy(self._opening.fields or {})) if self._opening else plan

    def _open(self, opening: Opening) -> float:
        """Add the task and the events of an opening, and return the time of the next event."""
        self._tasks = {"a": deepcopy(self._pick(*opening.tasks))}
        at = 0.5
        for event in map(deepcopy, opening.events):
            event.at = at = round(at + event.at + 0.005 * self._random.random(), 4)
            for call in event.calls:
                call.number, call.waits = next(self._numbers), event.do == "enqueue" and self._chance(0.5)
            self._events.append(event)
        return round(at + self._pick(0.2, 1.5, 1.5), 4)

    # Options

    def _task_options(self, task: str) -> Options:
        options = self._job_options(0.4)
        if limit := self._limit():
            options["limit"] = limit
        if (unique := self._unique()) is not None and not (limit.get("ordered") and self._chance(0.95)):
            # A deploy must keep the name, so the seed decides instead of a draw.
            options["unique"] = unique | ({} if self._seed % 3 else {"name": f"former.{task}"})
        if self._uses("batch", 0.3 if limit.get("ordered") else 0.8):
            options |= {"max_size": self._pick(2, 4)} | self._some(0.5, max_wait=[0.2], per_lane=[True])
        if self._failure_rate:
            options |= self._some(0.3, backoff=[0.1, 2], **{self._pick(*FINAL_LOOKUP_ERROR): [True]})
        if self._uses("payloads"):
            options |= self._some(0.4, encoding=["msgpack"], compression=["zlib"], history=[False, "metadata"])
        if self._faults:
            options |= self._some(0.15, outlive_lease=[True])
        return options | self._some(0.15, result_ttl=[None, 3600])

    def _job_options(self, chance: float) -> Options:
        """Return options that both a task and a call can have."""
        by_feature: dict[str, dict[str, Any]] = {
            "lanes": {"lane": _LANES},
            "priority": {"priority": [-1, 1, 5]},
            "timeouts": {self._pick("timeout", "timeout", "hard_timeout"): [0.25, 0.85]},
            "expiry": {"expires_in": [0.3, 1.5]},
            "tags": {"tags": [[TAG], [TAG, "second"]]},
            "two_queues": {"queue": [MAIN, OTHER]},
        }
        options = self._some(chance / 2 if self._failure_rate or self._faults else 0, max_attempts=[1, 2, 3])
        for feature, choices in by_feature.items():
            options |= self._some(chance if feature in self._features else 0, **choices)
        return options

    def _limit(self) -> Options:
        limit: Options = {}
        if self._uses("ordered", self._presence):
            limit = {"ordered": True} | self._some(0.8 if "bulk.retry" in self._actions else 0.4, on_dead=["skip"])
        elif self._uses("concurrency", self._presence):
            limit = {"concurrency": self._pick(1, 1, 1, 2, 4)}
        if self._uses("rate", self._presence):
            limit["rate"] = self._pick(*_RATES)
        if self._uses("quota", self._presence):
            jobs = {"quota": self._pick(["3/1s"], ["5/2s"], ["3/1s", "8/4s"])}
            costs = {"cost": "cost", "cost_quota": self._pick(["10/1s"], ["15/2s"], ["10/1s", "25/3s"])}
            limit |= self._pick(jobs, costs, jobs | costs)
        if limit and self._uses("lanes", 0.9 if self._shards > 1 else 0.4):
            limit["per_lane"] = True
        return limit and limit | self._some(0.7, key=["key"])

    def _unique(self) -> Options | None:
        if self._uses("debounce", self._presence):
            debounce = self._pick(0.1, 0.3, 1)
            return {"debounce": debounce} | self._some(0.4, max_delay=[debounce + 0.1])
        if self._uses("unique", self._presence):
            return self._some(0.35, until=["started", "started", "finished"], period=[2]) | self._some(0.1, by=[[]])
        return None

    def _declared_limits(self) -> Options:
        limits = self._queue_limits() if "queue_limits" in self._features else {}
        if "backlog" in self._features:
            limits["lane_max_backlog" if self._uses("lanes", 0.5) else "max_backlog"] = self._pick(2, 4) * self._shards
        return limits

    def _queue_limits(self) -> Options:
        prefix = "lane_" if self._uses("lanes", 0.6) else ""
        return {prefix + name: value for name, value in self._capacity().items()}

    def _capacity(self) -> Options:
        if self._chance(0.6):
            return {"concurrency": self._pick(1, 2) * self._shards}
        return {"rate": self._pick(*_RATES)}

    # Events

    def _enqueue(self, at: float) -> Event:
        route, task = self._pick(*self._routes), self._pick(*self._tasks)
        if sum(len(event.calls) + 12 * (event.do == "schedule") for event in self._events) > 24:
            route = "enqueue"
        if route == "workflow":
            calls = [self._call(self._pick(*self._tasks), route) for _ in range(self._pick(2, 2, 3))]
            return Event(
                at, self._pick(*SHAPES, "always", "on_error"), calls, options=self._some(0.2, retention=[3600])
            )
        sizes = {"enqueue_many": (2, 4, 12), "task_by_name": (1, 1, 6), "outbox": (1, 3)}.get(route, (1,))
        event = Event(at, route, [self._call(task, route) for _ in range(self._pick(*sizes))])
        if self._chance(0.6):
            for call in event.calls:
                call.options = event.calls[0].options
        if route == "schedule":
            event.options = self._schedule_options()
        elif route == "outbox":
            event.options = self._some(0.15, rollback=[True])
        return event

    def _declaration(self, at: float) -> Event:
        if "declared_limits" in self._features:
            return Event(at, "deploy", seconds=self._pick(0.1, 1), options=self._queue_limits())
        call = self._call("a", "schedule")
        call.options = {name: value for name, value in call.options.items() if name == "lane"}
        return Event(at, "schedule", [call], options=self._schedule_options() | {"declared": True})

    def _schedule_options(self) -> Options:
        trigger: Options = self._pick({"every": 1}, {"every": 2, "offset": 0.5}, {"cron": "* * * * *"})
        return trigger | self._some(0.4, overlaps=[False], misfire=["skip", "all"])

    def _call(self, task: str, route: str) -> Call:
        call = Call(next(self._numbers), task, self._random.randrange(self._keys), work=self._pick(*self._durations))
        call.options = self._call_options(call, route)
        self._total_work += call.work
        if self._total_work > _MAX_WORK:
            call.work = min(call.work, 0.1)
        call.cleanup = self._pick(0, 0.3, 0.8) if call.work else 0
        call.waits = route not in _ROUTE_OPTIONS and self._chance(0.5)
        call.padding = self._pick(0, 2000, 20_000) if self._uses("payloads") or self._uses("backlog") else 0
        if "quota" in self._features:
            call.cost = self._pick(0, 1, 1, 2, 4, 7, 10)
        if self._chance(self._failure_rate):
            call.outcomes = self._random.choices(self._failures, k=self._pick(1, 1, 1, 2, 4))
        if self._uses("snoozes", 0.4):
            call.outcomes.insert(self._pick(0, 1), self._pick("snooze", "rate_limited", *OUTCOMES))
        if "max_size" not in self._tasks[task]:
            if self._uses("steps", 0.7 if call.number < 12 else 0.2):
                call.steps = self._random.choices((*STEPS, "step", "step", "sleep", "sleep"), k=self._pick(1, 2, 3))
                if "timeouts" in self._features:  # Each run's new checkpoint would restore the attempt that it uses.
                    call.steps = [kind for kind in call.steps if kind != "checkpoint"]
            if self._uses("signals", 0.6 if call.number < 8 else 0.1):
                call.steps += [*self._sample(("step", "step", "sleep", "wait_for_signal"), 0, 1, 1), "wait_for_signal"]
        return call

    def _call_options(self, call: Call, route: str) -> Options:
        options = self._job_options(0.5)
        if self._uses("delays", 0.5):
            options[self._pick("delay", "at")] = self._pick(0.2, 1, 3)
            options |= self._some(0.1, last_error=["earlier"])
        if self._uses("backlog", 0.8 if route == "enqueue_many" else 0.2):
            options["wait_for_capacity"] = self._pick(1, 10, 10)
        if self._uses("payloads"):
            options |= self._some(0.4, headers=[{"call": str(call.number)}])
        if self._uses("payloads", 0.2):
            options["job_id"] = True
        if (unique := self._tasks[call.task].get("unique")) is not None:
            if route == "task_by_name" or self._chance(0.1):
                options |= {"unique": unique, "unique_key": call.key}
            elif self._chance(0.05):
                options["unique"] = False
        if route == "workflow" and self._chance(0.9):  # A node has to turn these off.
            options = {name: value for name, value in options.items() if name in _ROUTE_OPTIONS[route]}
            declared = self._tasks[call.task]
            return options | {name: off for name, off in (("unique", False), ("expires_in", None)) if name in declared}
        if route == "outbox":
            options |= self._some(0.2, on_commit=[True])
        return {name: value for name, value in options.items() if name in _ROUTE_OPTIONS.get(route, options)}

    def _action(self, at: float) -> Event:
        event = Event(at, self._pick(*self._actions))
        client, method = event.do.split(".")
        routes = {"workflows": list(SHAPES), "schedules": ["schedule"]}.get(client)
        if routes or event.do in actions.ON_ONE_JOB:
            calls = [call for past in self._events if not routes or past.do in routes for call in past.calls]
            event.job = self._pick(*calls[-3:]).number if calls else None
        elif self._uses("two_queues", 0.3) or (method == "move" and self._chance(0.2)):
            event.queue = OTHER
        if client == "bulk" or (event.do in actions.ON_ONE_JOB and self._chance(0.7)):
            event.state = self._pick(*_STATES[method])
        if "task" in method or (client == "bulk" and self._chance(0.2)):
            event.task = self._pick(*self._tasks)
        if method in ("pause_for", "reschedule"):
            event.seconds = self._pick(0.3, 2)
        event.lane = self._pick(*_LANES) if client == "lanes" else None
        event.worker = self._random.randrange(3) if client == "workers" else None
        event.remote = event.do in actions.ON_JOBS and self._chance(0.25)
        event.options = self._action_options(event.do)
        return event

    def _action_options(self, name: str) -> Options:
        capacity = self._capacity()
        capacity = dict.fromkeys(capacity) if self._chance(0.25) else capacity
        options: dict[str, Options] = {
            "jobs.reprocess": self._some(0.5, reset_attempts=[True], force=[True]),
            "bulk.retry": self._some(0.5, reset_attempts=[True], force=[True], cancelled=[True]),
            "bulk.rerun": self._some(0.4, force=[True], by_name=[True]),
            **{remove: {"force": True} for remove in ("jobs.remove", "bulk.remove") if self._seed % 2},
            "jobs.purge": self._some(0.5, scheduled=[True]),
            "jobs.signal": {"value": self._pick(1, 2, 3)} | self._some(0.15, name=UNAWAITED_SIGNALS),
            "jobs.set_limits": self._pick(capacity, self._queue_limits()),
            "jobs.set_task_limits": capacity,
            "lanes.set_limits": capacity | self._some(0.3, max_backlog=[2]),
            "lanes.set_weight": {"weight": 3},
        }
        return options.get(name, {})

    def _fault(self, at: float) -> Event:
        event = Event(at, self._pick(*self._faults), seconds=self._pick(0.1, 1, 1, 5))
        if event.do == "deploy" and self._chance(0.8):
            event.task = self._pick(*self._tasks)
            old, new = self._tasks[event.task], self._task_options(event.task)
            # Stored jobs depend on the queue and the signature, and their callers on the result.
            fixed = ("queue", "max_size", "max_wait", "per_lane", "result_ttl")
            event.options = {name: value for name, value in new.items() if name not in fixed}
            event.options |= {name: value for name, value in old.items() if name in fixed}
        elif event.do == "freeze" and self._chance(0.4):
            event.worker, event.seconds, event.options = 0, LEASE + 0.2, {"reap": True}
        elif event.do not in ("deploy", "outage", "full", "evict"):
            event.worker = self._pick(None, 0, 1, 2)
        return event

    # Choices

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _uses(self, feature: str, probability: float = 1) -> bool:
        return feature in self._features and self._chance(probability)

    def _pick[T](self, *choices: T) -> T:
        return self._random.choice(choices)

    def _sample[T](self, choices: tuple[T, ...], *sizes: int) -> list[T]:
        return self._random.sample(choices, self._pick(*sizes))

    def _some(self, probability: float, **choices: Any) -> Options:
        """Give each option, with this probability, one of its values."""
        return {name: self._pick(*values) for name, values in choices.items() if self._chance(probability)}
