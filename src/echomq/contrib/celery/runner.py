"""Runs the job of a Celery task, and translates the outcome in both directions."""

from typing import Final

from celery import Celery, signals
from kombu.serialization import prepare_accept_content

from echomq import Context, EchoMQ, Fail, Middleware, Snooze
from echomq.contrib.celery import internals
from echomq.contrib.celery.jobs import RawMessage, decode_message, safe_name

__all__ = ["Runner"]

_RUNNERS: Final[dict[str, "Runner"]] = {}


def run(ctx: Context, celery_id: str, args: str, kwargs: str, message: str) -> None:
    """The function of every Celery task. `jobs` describes its arguments."""
    raw = decode_message({"celery_id": celery_id, "args": args, "kwargs": kwargs, "message": message})
    _RUNNERS[ctx.task].run(ctx, raw)


class Runner(Middleware):
    """Runs the tasks of one Celery application."""

    def __init__(self, celery: Celery, hostname: str) -> None:
        self._celery = celery
        self._hostname = hostname
        self._accept = prepare_accept_content(celery.conf.accept_content)

    def register(self, app: EchoMQ, queue: str, *, uses_processes: bool) -> None:
        """Define an echomq task for each Celery task."""
        for name in map(safe_name, self._celery.tasks):
            executor = "process" if uses_processes else "thread"
            app.task(name=name, queue=queue, executor=executor, retry_on=())(run)
            _RUNNERS[name] = self
        app.add_middleware(self)

    def run(self, ctx: Context, raw: RawMessage) -> None:
        """Run one message."""
        rejections: list[bool] = []
        request = internals.build_request(self._celery, raw, self._hostname, self._accept, rejections.append)
        if request.revoked():
            raise Fail("expired")
        signals.task_received.send(sender=None, request=request)
        state, error = internals.execute(request)
        if any(rejections):
            raise Snooze(0)
        if state in ("FAILURE", "REJECTED"):
            raise error
