"""The overview page: totals, charts and a row per queue."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.client import Backlog, QueueInfo, QueueLimitInfo
from echomq.dashboard.charts import PERIODS, latency_chart, period_param, rate_chart, throughput_chart
from echomq.dashboard.listing import read_scheduled
from echomq.dashboard.web import get_app, paginate, read_backlog, read_each, render

__all__ = ["routes"]

_QUEUES_PER_PAGE: Final = 50


@dataclass(frozen=True, slots=True)
class _QueueRow:
    info: QueueInfo
    backlog: Backlog
    scheduled: dict[str, int]
    limits: QueueLimitInfo

    @property
    def suspended(self) -> int:
        return sum(count for state, count in self.scheduled.items() if state not in ("delayed", "retrying"))


async def _overview(request: Request) -> Response:
    """Show totals, charts and a row per queue."""
    inspector, period = get_app(request).ainspector(), period_param(request.query_params)

    async def read_row(queue: str) -> _QueueRow:
        backlog = await read_backlog(request, queue)
        info, limits = await asyncio.gather(inspector.queue_info(queue), get_app(request).ajobs(queue).get_limits())
        return _QueueRow(info, backlog, await read_scheduled(request, info), limits)

    registry = request.state.registry
    queues, workers = await asyncio.gather(registry.queues(request), registry.workers(request))
    names, next_page = paginate(request.query_params, queues, _QUEUES_PER_PAGE)
    rows, unreachable = await read_each(names, read_row)
    minutes = [] if unreachable or request.state.registry_failed else await inspector.series(minutes=PERIODS[period])
    infos = [row.info for row in rows.values()]
    now = max((info.now for info in infos), default=SYSTEM_CLOCK.now())
    return render(
        request,
        "overview.html",
        now=now,
        period=period,
        periods=PERIODS,
        queue_count=len(queues),
        next_page=next_page,
        rows=rows,
        unreachable=unreachable,
        workers=workers or [],
        knows_workers=workers is not None,
        fetched_queues={queue for worker in workers or () if worker.state != "paused" for queue in worker.queues},
        workers_by_queue=Counter(queue for worker in workers or () for queue in worker.queues),
        minutes=minutes,
        rate=rate_chart(
            now, completed=sum(info.completed for info in infos), dead=sum(info.dead_lettered for info in infos)
        ),
        throughput=throughput_chart(minutes),
        latency=latency_chart(minutes),
    )


routes = [Route("/", _overview, name="overview")]
