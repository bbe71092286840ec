"""Celery, with a result backend only for the cases that need one."""

import os
from collections.abc import Callable
from typing import Any

from celery import Celery, chain, chord, signals
from peers.workload import URL

from costs.apps import shared
from costs.apps.shared import CASES, WORKS, Work, done, each
from costs.cases import Case
from costs.values import Value

if "on_commit" in WORKS:  # Turns on Celery's Django integration.
    os.environ["DJANGO_SETTINGS_MODULE"] = "costs.apps.django_settings"
app = Celery("bench", broker=URL, backend=URL if WORKS & {"result", "in_chord", "progress"} else None)
app.conf.task_always_eager = "eager" in WORKS
app.conf.worker_send_task_events = app.conf.task_send_sent_event = CASES[0].settings.get("events", False)


def _task(case: Case, function: Callable[..., Any], suffix: str = "", **options: Any) -> Any:
    return app.task(name=case.task_name + suffix, **options)(function)


def _value(case: Case) -> Value:
    return case.value.unconverted() if case.value.is_known_to_celery else case.value


def empty(case: Case) -> Work:
    return each(_task(case, done).delay)


def argument(case: Case) -> Work:
    value = _value(case)
    task = _task(case, shared.receiver(value))
    return each(lambda number: task.delay(number, value.to_json(value.content)))


many = eager = argument


def result(case: Case) -> Work:
    value = _value(case)
    return each(_task(case, shared.returner(value)).delay, shared.reader(value, lambda handle: handle.get()))


def on_commit(case: Case) -> Work:
    task = _task(case, shared.receiver(case.value))
    return shared.in_transaction(case, lambda *arguments: task.delay_on_commit(*arguments))  # noqa: PLW0108 - is lazy


def delayed(case: Case) -> Work:
    task = _task(case, done)
    return each(lambda number: task.apply_async((number,), countdown=shared.DELAY_S))


def retried(case: Case) -> Work:
    return each(_task(case, shared.fail_once, autoretry_for=(Exception,), default_retry_delay=shared.DELAY_S).delay)


def with_timeout(case: Case) -> Work:
    return each(_task(case, done, time_limit=shared.TIMEOUT_S).delay)


def with_priority(case: Case) -> Work:
    task = _task(case, done)
    return each(lambda number: task.apply_async((number,), priority=number % 10))


def hooked(case: Case) -> Work:
    @signals.before_task_publish.connect(weak=False)
    def add_header(body: Any, headers: dict[str, str], **_: object) -> None:
        headers["number"] = str(*body[0])

    @signals.task_postrun.connect(weak=False)
    def read_header(task: Any, **_: object) -> None:
        done(int(task.request.number))

    return each(_task(case, shared.do_nothing).delay)


def progress(case: Case) -> Work:
    def report(self: Any, number: int) -> None:
        for step in range(case.size):
            self.update_state(state="PROGRESS", meta={"fraction": step / case.size})
        done(number)

    return each(_task(case, report, bind=True, ignore_result=True).delay)


def in_chain(case: Case) -> Work:
    link, last = _task(case, shared.increment), _task(case, shared.end_chain, "_end")
    return each(lambda n: chain(link.s(0), *(link.s() for _ in range(case.size - 2)), last.s(n, case.size)).delay())


def in_chord(case: Case) -> Work:
    member, last = _task(case, shared.mark), _task(case, shared.end_chord, "_end")
    return each(lambda n: chord(member.s(slot) for slot in shared.members(n, case.size))(last.s(n, case.size)))


WORK = shared.declare(globals())
