"""The dashboard's page of schedules (periodic jobs), and the actions that pause, resume and run a schedule.

The page also lists the periodic tasks of Celery's beat, for applications that run Celery on echomq.
"""

from typing import Final

import msgspec
from starlette.datastructures import FormData
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import from_unix_ms
from echomq.app import EchoMQ, state_of
from echomq.client import AsyncSchedules
from echomq.dashboard.registry import tolerate_outage
from echomq.dashboard.web import ActionResult, action, get_app, paginate, read_each, render, text_param, url
from echomq.errors import InvalidOptionError
from echomq.features.admin.inspection.health import assess_schedule
from echomq.protocol import Duplicate, ScheduleGone
from echomq.protocol.schedules.records import ScheduleCursor, SchedulePage
from echomq.serialization.celery_calls import BEAT_INDEX, BeatEntry, read_beat_entries
from echomq.serialization.envelope import peek_task_name

_QUEUES_PER_PAGE: Final = 50
_SCHEDULES_PER_QUEUE: Final = 25
_SCHEDULES_PER_PAGE: Final = 100


async def _read_celery_entries(app: EchoMQ) -> list[tuple[str, BeatEntry, str | None]]:
    """Return the name and the state of each of Celery's periodic tasks, and the process that sends it."""
    shared, rows = app.ashared(), []
    # Each Celery application has a leader election for beat, whose stored state holds its periodic tasks. The state of
    # `BEAT_INDEX` is a JSON list of the names of those elections.
    for name in sorted(msgspec.json.decode((await shared.get_election(BEAT_INDEX)).state or b"[]")):
        election = await shared.get_election(name)
        entries = read_beat_entries(election.state, app.registry.keyring)
        rows += [(entry_name, entries[entry_name], election.leader) for entry_name in sorted(entries)]
    return rows


async def _schedules(request: Request) -> Response:
    """List the next schedules of every queue, or page through those of one queue."""
    app, params = get_app(request), request.query_params
    queue, queues = text_param(params, "queue"), await request.state.registry.queues(request)
    names, next_page = paginate(params, queues if queue is None else [queue], _QUEUES_PER_PAGE)
    after = _parse_cursor(text_param(params, "cursor"))
    limit = _SCHEDULES_PER_QUEUE if queue is None else _SCHEDULES_PER_PAGE

    async def read_page(name: str) -> SchedulePage:
        return await app.aschedules(name).list(after=after, limit=limit)

    pages, unreachable = await read_each(names, read_page)
    # Celery's entries are only shown on the first page of the list of all queues.
    celery = None if queue or "page" in params else await tolerate_outage(request, _read_celery_entries(app))
    now_ms = await state_of(app).backend.sessions.anow_ms()
    return render(
        request,
        "schedules.html",
        now=from_unix_ms(now_ms),
        now_ms=now_ms,
        queue=queue,
        queues=queues,
        pages={name: page for name, page in pages.items() if page.schedules},
        celery_entries=celery or [],
        unreachable=unreachable,
        next_page=next_page,
        format_cursor=_format_cursor,
        assess_schedule=assess_schedule,
        task_name=peek_task_name,
    )


async def _pause(request: Request, form: FormData) -> ActionResult:
    """Pause a schedule."""
    client, name = _target(request, form)
    return _result(request, await client.pause(name), f"Paused schedule {name}.")


async def _resume(request: Request, form: FormData) -> ActionResult:
    """Resume a schedule."""
    client, name = _target(request, form)
    return _result(request, await client.resume(name), f"Resumed schedule {name}.")


async def _run_now(request: Request, form: FormData) -> ActionResult:
    """Enqueue a schedule's job."""
    client, name = _target(request, form)
    verdict = await client.run_now(name)
    message = "" if isinstance(verdict, ScheduleGone) else f"Enqueued job {verdict.job_id} for schedule {name}."
    if isinstance(verdict, Duplicate):
        message = f"Nothing was enqueued, because the task is unique and job {verdict.job_id} is equivalent."
    return _result(request, verdict, message)


def _target(request: Request, form: FormData) -> tuple[AsyncSchedules, str]:
    return get_app(request).aschedules(request.path_params["queue"]), text_param(form, "schedule") or ""


def _result(request: Request, verdict: object, message: str) -> ActionResult:
    if isinstance(verdict, ScheduleGone):
        return ActionResult(f"Schedule {verdict.name} no longer exists.", url(request, "schedules"), ok=False)
    return ActionResult(message, url(request, "schedules"))


def _format_cursor(cursor: ScheduleCursor | None) -> str | None:
    """Encode a position in the list for a URL: the last schedule's score, a space, and its name in hex."""
    return None if cursor is None else f"{cursor.score.decode()} {cursor.name.hex()}"


def _parse_cursor(text: str | None) -> ScheduleCursor | None:
    if text is None:
        return None
    try:
        score, name = text.split(" ")
        return ScheduleCursor(b"inf" if score == "inf" else b"%d" % float(score), bytes.fromhex(name))
    except ValueError, OverflowError:
        raise InvalidOptionError("cursor", text, "the cursor of the previous page") from None


routes = [
    Route("/schedules", _schedules, name="schedules"),
    action("/queues/{queue}/schedules/pause", _pause, name="pause_schedule"),
    action("/queues/{queue}/schedules/resume", _resume, name="resume_schedule"),
    action("/queues/{queue}/schedules/run", _run_now, name="run_schedule"),
]
