"""Dramatiq, with the middleware that the cases of a group need."""

import os
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.brokers.stub import StubBroker
from dramatiq.middleware import AsyncIO, GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend as BarrierBackend
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from peers.workload import URL

from costs.apps import shared
from costs.apps.shared import WORKS, Work, done, each
from costs.cases import Case

broker = StubBroker() if "drained" in WORKS else RedisBroker(url=URL)
dramatiq.set_broker(broker)
if "result" in WORKS:
    broker.add_middleware(Results(backend=RedisBackend(url=URL)))
if "asynchronous" in WORKS:
    broker.add_middleware(AsyncIO())
if "in_chord" in WORKS:
    broker.add_middleware(GroupCallbacks(BarrierBackend(url=URL)))


def _actor(case: Case, function: Callable[..., Any], suffix: str = "", **options: Any) -> Any:
    return dramatiq.actor(function, actor_name=case.task_name + suffix, **options)


def empty(case: Case) -> Work:
    return each(_actor(case, done).send)


def steady(case: Case) -> Work:
    return shared.paced(_actor(case, shared.wait_briefly).send, case.size)


def argument(case: Case) -> Work:
    actor, value = _actor(case, shared.receiver(case.value)), case.value
    return each(lambda number: actor.send(number, value.to_json(value.content)))


many = argument


def result(case: Case) -> Work:
    actor = _actor(case, shared.returner(case.value), store_results=True)
    return each(actor.send, shared.reader(case.value, lambda message: message.get_result(block=True)))


def asynchronous(case: Case) -> Work:
    actor = _actor(case, shared.async_receiver(case.value))
    return each(lambda number: actor.send(number, case.value.content))


def on_commit(case: Case) -> Work:
    from django.db import transaction  # noqa: PLC0415 - only this case needs Django

    os.environ["DJANGO_SETTINGS_MODULE"] = "costs.apps.django_settings"
    actor = _actor(case, shared.receiver(case.value))
    return shared.in_transaction(case, lambda *arguments: transaction.on_commit(partial(actor.send, *arguments)))


@cache
def _test_worker() -> dramatiq.Worker:
    worker = dramatiq.Worker(broker, worker_timeout=100)
    worker.start()
    return worker


def drained(case: Case) -> Work:
    work, worker = argument(case), _test_worker()

    def join(_: object) -> None:
        broker.join("default")
        worker.join()

    return Work(work.send, join)


def delayed(case: Case) -> Work:
    actor = _actor(case, done)
    return each(lambda number: actor.send_with_options(args=(number,), delay=int(1000 * shared.DELAY_S)))


def retried(case: Case) -> Work:
    delay_ms = int(1000 * shared.DELAY_S)
    return each(_actor(case, shared.fail_once, min_backoff=delay_ms, max_backoff=delay_ms).send)


def with_timeout(case: Case) -> Work:
    return each(_actor(case, done, time_limit=1000 * shared.TIMEOUT_S).send)


def hooked(case: Case) -> Work:
    class Hooks(dramatiq.Middleware):
        def before_enqueue(self, _broker: object, message: Any, _delay: object) -> None:
            message.options["number"] = str(*message.args)

        def after_process_message(self, _broker: object, message: Any, **_: object) -> None:
            done(int(message.options["number"]))

    broker.add_middleware(Hooks())
    return each(_actor(case, shared.do_nothing).send)


def in_chain(case: Case) -> Work:
    link = _actor(case, shared.increment)
    last = _actor(case, lambda number, size, total: shared.end_chain(total, number, size), "_end")

    def send(number: int) -> None:
        links = (link.message() for _ in range(case.size - 2))
        dramatiq.pipeline([link.message(0), *links, last.message(number, case.size)]).run()

    return each(send)


def in_chord(case: Case) -> Work:
    member = _actor(case, lambda slot: shared.do_nothing(shared.mark(slot)))  # An unused result would be logged.
    last = _actor(case, shared.end_chord, "_end")

    def send(number: int) -> None:
        group = dramatiq.group(member.message(slot) for slot in shared.members(number, case.size))
        group.add_completion_callback(last.message(None, number, case.size))
        group.run()

    return each(send)


WORK = shared.declare(globals())
