"""The public API: top-level names, `__all__` lists and docstrings."""

import importlib
import inspect
import pkgutil
import re
from types import FunctionType

import echomq
from echomq import errors
from echomq.client import (
    AsyncConsumerClient,
    AsyncJobs,
    AsyncLanes,
    AsyncSchedules,
    ConsumerClient,
    Jobs,
    Lanes,
    Schedules,
)
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.features.workflows.queue_sync import Workflows

TOP_LEVEL_NAMES = [
    "EchoMQ", "ConnectionOptions", "DiscardReason", "DiscardedJob", "Durability",
    "Task", "Message", "Context", "Depends", "Middleware", "EnqueueRequest",
    "BatchItem", "Secret",
    "Backoff", "Retry", "Snooze", "Fail", "Unique", "Limit", "Signal",
    "JobHandle", "JobId", "JobState", "JobStatus", "JobRecord", "JobFilter",
    "Cron", "Every", "MisfirePolicy",
    "Rate", "RateLimited",
    "Worker", "WorkerOptions", "ShutdownReport", "current_job",
    "EchoMQError", "InvalidArgumentsError", "ConnectionFailedError", "OutcomeUnknownError", "PartialEnqueueError",
    "JobFailedError", "JobCancelledError", "JobTimeoutError", "ResultTimeoutError", "ResultNotFoundError",
]  # fmt: skip

# These can only be imported in a Django project.
NEED_PROJECT = ("echomq.contrib.django", "echomq.contrib.django.worker", "echomq.contrib.django.models")
PUBLIC_MODULES = sorted(
    info.name
    for info in pkgutil.walk_packages(echomq.__path__, "echomq.")
    if not any(part.startswith("_") for part in info.name.split(".")) and info.name not in NEED_PROJECT
)


def test_top_level_api() -> None:
    public = [
        name for name, value in inspect.getmembers(echomq) if not name.startswith("_") and not inspect.ismodule(value)
    ]
    assert sorted(echomq.__all__) == sorted(public) == sorted(TOP_LEVEL_NAMES)


def test_exceptions_share_a_base_class_and_suffix() -> None:
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, BaseException):
            assert issubclass(cls, errors.EchoMQError) or cls is errors.JobTimeoutError
            assert name.endswith("Error")
    assert not issubclass(errors.JobTimeoutError, Exception)  # Or a task's `except Exception` would swallow it.


def test_every_name_in_all_exists() -> None:
    for name in ["echomq", *PUBLIC_MODULES]:
        module = importlib.import_module(name)
        exported = getattr(module, "__all__", [])
        assert len(exported) == len(set(exported)), name
        for symbol in exported:
            assert hasattr(module, symbol), f"{name}.{symbol}"


def test_everything_public_has_a_docstring() -> None:
    for name in PUBLIC_MODULES:
        module = importlib.import_module(name)
        assert module.__doc__, name
        for symbol in getattr(module, "__all__", [key for key in vars(module) if not key.startswith("_")]):
            value = getattr(module, symbol)
            # `isinstance` would evaluate a lazy object, such as Django's settings.
            if not issubclass(type(value), type | FunctionType) or not value.__module__.startswith("echomq"):
                continue
            assert value.__doc__, f"{name}.{symbol}"
            if inspect.isclass(value):
                for method, function in vars(value).items():
                    if inspect.isfunction(function) and not method.startswith("_"):
                        assert function.__doc__, f"{name}.{symbol}.{method}"


def test_sync_clients_mirror_async_clients() -> None:
    def methods(cls: type) -> dict[str, str]:
        return {
            name: re.sub("Sync|Async", "", str(inspect.signature(value)))
            for name, value in inspect.getmembers(cls, inspect.isfunction)
            if not name.startswith("_")
        }

    assert methods(Jobs) == methods(AsyncJobs)
    assert methods(ConsumerClient) == methods(AsyncConsumerClient)
    assert methods(Workflows) == methods(AsyncWorkflows)
    assert methods(Lanes) == methods(AsyncLanes)
    assert methods(Schedules) == methods(AsyncSchedules)
