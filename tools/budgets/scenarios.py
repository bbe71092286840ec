"""The scenarios in which a producer and a worker use a real server. To add one, write its task and its entry."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from echomq import Backoff, Context, Limit

LANES = 10
ROWS = [
    {"id": row, "name": f"Customer {row}", "email": f"customer{row}@example.com", "total": row * 1.25, "paid": True}
    for row in range(250)
]
"""25 kB as JSON. A socket would split a larger value into a varying number of reads."""


class Flow(Enum):
    """How jobs reach the worker, and what is counted."""

    ONE_BY_ONE = auto()
    """Each job ends before the next is enqueued. The task must be a `def` function."""

    BACKLOG = auto()
    """All jobs of a sample are enqueued at once. The task must not use threads, which would vary the batches."""

    REMOVAL = auto()
    """The jobs die one by one, and only their removal is counted."""


@dataclass(frozen=True)
class Scenario:
    """A task, and how it is used.

    Attributes:
        function: The task's function.
        args: Returns the arguments of a job, given its number in the sample.
        task_options: The options of `app.task`.
        job_options: Returns the options of a job, given its number in the sample. Not used in a backlog.
        flow: How jobs reach the worker.
        in_process: Whether the task runs in a task process, instead of a thread.
        delays_acks: Whether the worker collects the acknowledgements of such jobs, instead of sending each at once.
        reads_results: Whether the producer reads the result of each job once the job has ended. Not in a backlog.
        counts_decodes: Whether to count how often each process decodes JSON.
        chain_length: If above 1, a backlog consists of chains of this many jobs. The counts are still per job.
        jobs: The number of jobs in a sample.
        samples: The number of samples.
    """

    function: Callable[..., object]
    args: Callable[[int], tuple[Any, ...]] = lambda _: (123456,)
    task_options: Mapping[str, Any] = field(default_factory=dict)
    job_options: Callable[[int], Mapping[str, Any]] | None = None
    flow: Flow = Flow.ONE_BY_ONE
    in_process: bool = False
    delays_acks: bool = False
    reads_results: bool = False
    counts_decodes: bool = False
    chain_length: int = 1
    jobs: int = 10
    samples: int = 12


def _return_nothing(order_id: int) -> None:
    pass


async def _return_nothing_async(order_id: int) -> None:
    pass


def _store_none(order_id: int) -> Any:
    """Have None stored as the result, like a task without a return annotation."""


def _return_value(order_id: int) -> int:
    return order_id


async def _return_value_async(order_id: int) -> int:
    return order_id


def _take_rows(rows: list[dict[str, Any]]) -> None:
    pass


def _return_rows(order_id: int) -> list[dict[str, Any]]:
    return ROWS


def _report(ctx: Context, order_id: int) -> None:
    for page in range(10):
        ctx.progress(page / 10, "rendering")


async def _report_async(ctx: Context, order_id: int) -> None:
    for page in range(10):
        await ctx.aprogress(page / 10, "rendering")


def _charge(order_id: int) -> dict[str, int]:
    return {"charge": order_id}


def _run_steps(ctx: Context, order_id: int) -> None:
    for part in range(5):
        ctx.step(f"charge-{part}", _charge, order_id)


async def _run_steps_async(ctx: Context, order_id: int) -> None:
    for part in range(5):
        await ctx.astep(f"charge-{part}", _charge, order_id)


def _fail(order_id: int) -> None:
    raise ValueError(f"Order {order_id} has no address")


def _limited_backlog(limit: Limit, key_of: Callable[[int], int], *, jobs: int = 200) -> Scenario:
    return Scenario(
        _return_nothing_async, lambda job: (key_of(job),), {"limit": limit}, flow=Flow.BACKLOG, jobs=jobs, samples=3
    )


SCENARIOS = {
    "plain": Scenario(_return_nothing, delays_acks=True),
    "result": Scenario(_return_value),
    "lanes": Scenario(_return_nothing, job_options=lambda job: {"lane": f"tenant-{job % LANES}"}, delays_acks=True),
    # Retries follow the server's clock, so the backoff has to outlast the run.
    "failure": Scenario(_fail, task_options={"backoff": Backoff(initial=86_400, maximum=86_400)}),
    "removal": Scenario(_fail, task_options={"max_attempts": 1}, flow=Flow.REMOVAL, jobs=50, samples=4),
    "backlog": Scenario(_return_nothing_async, flow=Flow.BACKLOG, jobs=500, samples=4),
    "keyed": _limited_backlog(Limit(concurrency=2, key="order_id"), lambda job: job % 100),
    "ordered": _limited_backlog(Limit(ordered=True, key="order_id"), lambda job: job % 100),
    # With several keys that each have blocked jobs, the batches would depend on the server's clock.
    "ordered-one-key": _limited_backlog(Limit(ordered=True, key="order_id"), lambda _: 0, jobs=60),
    "chain": Scenario(_return_value_async, flow=Flow.BACKLOG, chain_length=3, jobs=150, samples=4),
    "process": Scenario(_return_nothing, in_process=True, delays_acks=True),
    "process-none": Scenario(_store_none, in_process=True, delays_acks=True, samples=4),
    "process-drain": Scenario(
        _return_nothing, flow=Flow.BACKLOG, in_process=True, delays_acks=True, jobs=200, samples=4
    ),
    "progress": Scenario(_report_async, flow=Flow.BACKLOG, jobs=200, samples=4),
    "progress-process": Scenario(_report, in_process=True, delays_acks=True, samples=4),
    "steps": Scenario(_run_steps_async, flow=Flow.BACKLOG, jobs=50, samples=4),
    "steps-thread": Scenario(_run_steps, delays_acks=True, samples=4),
    "steps-process": Scenario(_run_steps, in_process=True, delays_acks=True, samples=4),
    "rows": Scenario(_take_rows, lambda _: (ROWS,), delays_acks=True, counts_decodes=True, samples=4),
    "rows-process": Scenario(
        _take_rows, lambda _: (ROWS,), in_process=True, delays_acks=True, counts_decodes=True, samples=4
    ),
    "rows-result": Scenario(_return_rows, reads_results=True, counts_decodes=True, jobs=5, samples=4),
}
