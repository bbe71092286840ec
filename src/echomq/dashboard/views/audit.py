"""The audit log page."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq.dashboard.web import get_app, int_param, render
from echomq.features.audit.entries import MAX_ENTRIES

_PAGE_SIZE: Final = 50


async def _audit_log(request: Request) -> Response:
    start = int_param(request.query_params, "start", minimum=0, maximum=MAX_ENTRIES, default=0)
    page = await get_app(request).aaudit_log().read(start=start, count=_PAGE_SIZE)
    next_start = start + _PAGE_SIZE if start + _PAGE_SIZE < min(page.total, MAX_ENTRIES) else None
    return render(request, "audit.html", entries=page.entries, next_start=next_start, max_entries=MAX_ENTRIES)


routes = [Route("/audit", _audit_log, name="audit")]
