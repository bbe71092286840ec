"""What an operator can do. Each action is named after the public method that it calls."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from echomq import EchoMQ, JobFilter
from echomq.client import AsyncJobs, AsyncLanes
from echomq.protocol.maintenance.calls import purge
from tests.simulator.plan import DELAYED, MAIN, OTHER, PAUSE_KEY, RAISED_CONCURRENCY, RESUME_KEY, SIGNAL, Event, mark


class Request(NamedTuple):
    """An action, and the id or name of the job, workflow or worker that its event selects."""

    app: EchoMQ
    event: Event
    queue: str
    target: str

    @property
    def jobs(self) -> AsyncJobs:
        return self.app.ajobs(self.queue)

    @property
    def lanes(self) -> AsyncLanes:
        return self.app.alanes(self.queue)

    @property
    def lane(self) -> str:
        return self.event.lane or ""

    @property
    def task(self) -> str:
        return self.event.task or ""

    @property
    def key(self) -> object:
        return self.event.options.get("key", [])

    @property
    def ms(self) -> int:
        return round(self.event.seconds * 1000)

    @property
    def selection(self) -> JobFilter:
        states = DELAYED if self.event.state == "delayed" else [self.event.state or "dead"]
        # In a plan, "dead" is the stored state. Only a retry has to ask for the cancelled jobs among those.
        if "dead" in states and (self.event.do != "bulk.retry" or "cancelled" in self.event.options):
            states = ["dead", "cancelled"]
        return JobFilter(queues=[self.queue], states=states, task=self.event.task)


async def _trim_dead(request: Request) -> None:
    for shard in await request.jobs.shards():
        await shard._router.run_on_only_shard(purge, age_ms=request.ms, limit=100)


async def _signal(request: Request) -> object:
    options = request.event.options
    value = str(mark(options.get("value", 1)))
    key = None if "repeats" in options else value
    return await request.jobs.signal(
        request.target, options.get("name", SIGNAL), value.encode(), key=key, late="late" in options
    )


Actions = dict[str, Callable[[Request], Awaitable[object]]]

ON_ONE_JOB: Actions = {
    "jobs.cancel": lambda r: r.jobs.cancel(r.target),
    "jobs.remove": lambda r: r.jobs.remove(r.target, **r.event.options),
    "jobs.reprocess": lambda r: r.jobs.reprocess(r.target, **r.event.options),
    "jobs.promote_now": lambda r: r.jobs.promote_now(r.target),
    "jobs.reschedule": lambda r: r.jobs.reschedule(r.target, delay_ms=r.ms),
    "jobs.signal": _signal,
    "lanes.reassign": lambda r: r.lanes.reassign(r.target, r.lane),
}
ON_MANY_JOBS: Actions = {
    "jobs.purge": lambda r: r.jobs.purge(**r.event.options),
    "jobs.trim_dead": _trim_dead,
    "jobs.free_memory": lambda r: r.jobs.free_memory("dead"),
    "jobs.repair": lambda r: r.jobs.repair(),
    "lanes.purge": lambda r: r.lanes.purge(r.lane),
    "bulk.cancel": lambda r: r.app.abulk().cancel(r.selection),
    "bulk.remove": lambda r: r.app.abulk().remove(r.selection, **r.event.options),
    "bulk.erase": lambda r: r.app.abulk().erase(r.selection),
    "bulk.retry": lambda r: r.app.abulk().retry(
        r.selection, **{name: value for name, value in r.event.options.items() if name != "cancelled"}
    ),
    "bulk.rerun": lambda r: r.app.abulk().rerun(
        r.target or r.selection, **{name: value for name, value in r.event.options.items() if name != "by_name"}
    ),
    "bulk.run_now": lambda r: r.app.abulk().run_now(r.selection),
    "bulk.move": lambda r: r.app.abulk().move(r.selection, to=OTHER if r.queue == MAIN else MAIN),
}
ON_WORKFLOWS: Actions = {
    "workflows.cancel": lambda r: r.app.workflow_handle(r.target).acancel(),
    "workflows.retry": lambda r: r.app.workflow_handle(r.target).aretry(),
    "workflows.delete": lambda r: r.app.aworkflows(r.queue).delete(r.target),
}
ON_SETTINGS: Actions = {
    "jobs.pause": lambda r: r.jobs.pause(),
    "jobs.pause_for": lambda r: r.jobs.pause_for(duration_ms=r.ms),
    "jobs.resume": lambda r: r.jobs.resume(),
    "jobs.set_limits": lambda r: r.jobs.set_limits(**r.event.options),
    "jobs.pause_task": lambda r: r.jobs.pause_task(r.task),
    "jobs.resume_task": lambda r: r.jobs.resume_task(r.task),
    PAUSE_KEY: lambda r: r.jobs.pause_key(r.task, r.key, lane=r.event.lane, duration_ms=r.ms or None),
    RESUME_KEY: lambda r: r.jobs.resume_key(r.task, r.key, lane=r.event.lane),
    "jobs.set_task_limits": lambda r: r.jobs.set_task_limits(r.task, **r.event.options),
    "lanes.pause": lambda r: r.lanes.pause(r.lane),
    "lanes.pause_for": lambda r: r.lanes.pause_for(r.lane, duration_ms=r.ms),
    "lanes.resume": lambda r: r.lanes.resume(r.lane),
    "lanes.set_limits": lambda r: r.lanes.set_limits(r.lane, **r.event.options),
    "lanes.set_weight": lambda r: r.lanes.set_weight(r.lane, r.event.options.get("weight")),
}
ON_SCHEDULES: Actions = {
    "schedules.pause": lambda r: r.app.aschedules(r.queue).pause(r.target),
    "schedules.resume": lambda r: r.app.aschedules(r.queue).resume(r.target),
    "schedules.run_now": lambda r: r.app.aschedules(r.queue).run_now(r.target),
    "schedules.remove": lambda r: r.app.aschedules(r.queue).remove(r.target),
}
ON_WORKERS: Actions = {
    "workers.pause": lambda r: r.app.aworkers().pause(r.target, timeout=0),
    "workers.resume": lambda r: r.app.aworkers().resume(r.target, timeout=0),
    "workers.drain": lambda r: r.app.aworkers().drain(r.target, timeout=0),
    "workers.stop": lambda r: r.app.aworkers().stop(r.target, timeout=0),
    "workers.set_concurrency": lambda r: r.app.aworkers().set_concurrency(r.target, RAISED_CONCURRENCY, timeout=0),
}
ON_JOBS = ON_ONE_JOB | ON_MANY_JOBS | ON_WORKFLOWS
ACTIONS = ON_JOBS | ON_SETTINGS | ON_SCHEDULES | ON_WORKERS
