"""Prepare an application for a drain, and keep the results for later drains.

A *drain* runs the ready jobs like a short-lived worker, and eager mode starts one for every job. A worker's setup takes
longer with each task and schedule, so a drain only repeats the parts that the test has changed.
"""

import contextlib
from collections.abc import Callable, Sequence
from operator import is_
from typing import Final

from echomq._utils.clock import Clock
from echomq.app import EchoMQ, state_of
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.worker.execution.invoke import TaskResolver
from echomq.errors import InvalidTaskError
from echomq.features.schedules import aio, sync
from echomq.features.schedules.decorators import PeriodicTask
from echomq.protocol.keys import QueueKeys
from echomq.protocol.retention.calls import retention_policy
from echomq.testing.lifespans import KeptLifespans


class _LastResult[T]:
    """Caches one result. Inputs are compared by identity, because `==` could equate two different resources."""

    def __init__(self) -> None:
        self._last: tuple[Sequence[object], T] | None = None

    def get(self, inputs: Sequence[object], compute: Callable[[], T]) -> T:
        last = self._last
        if last is None or len(inputs) != len(last[0]) or not all(map(is_, inputs, last[0], strict=True)):
            last = self._last = inputs, compute()
        return last[1]

    def clear(self) -> None:
        self._last = None


# These outlive a test, because the next test usually has the same application.
_CHECK: Final = _LastResult[None]()
_RESOLVER: Final = _LastResult[TaskResolver]()


class DrainSetup:
    """The setup that the drains of one test share."""

    def __init__(self, app: EchoMQ, clock: Clock) -> None:
        self._app = app
        self._state = state_of(app)
        self._clock = clock
        self._lifespans = KeptLifespans()
        self._has_dependencies = False
        self._registered: dict[str, tuple[int, list[PeriodicTask]]] = {}  # The time and the schedules, by queue.

    def check(self) -> None:
        """Validate the tasks and schedules, unless they have passed before."""
        registry, periodic_registry = self._state.registry, self._state.periodic_registry

        def check_all() -> None:
            registry.check()
            periodic_registry.check()

        registry.load()
        _CHECK.get([registry, *registry, *periodic_registry], check_all)

    def create_lifespan_resources(self) -> LifespanResources:
        """Return the lifespans for one drain, none of which has been entered."""
        # Skip a lifespan with `queues` if the test has overridden the class that it provides. For example, a test that
        # replaces a machine learning model does not want the real model to be loaded.
        overrides = self._state.registry.dependency_overrides
        lifespans = self._lifespans.wrap(self._state.lifespans)
        return LifespanResources(
            each for each in lifespans if not (each.queues and each.annotated_class() in overrides)
        )

    def get_resolver(self, resources: LifespanResources) -> TaskResolver:
        """Return the resolver for the current tasks, dependency overrides and lifespan resources."""
        registry = self._state.registry
        overrides, skipped = registry.dependency_overrides, [each.queues for each in resources.skipped]
        dependencies = [*overrides, *overrides.values(), *resources.values, *skipped]
        self._has_dependencies |= bool(dependencies)
        return _RESOLVER.get([registry, *registry, *dependencies], lambda: TaskResolver(registry, resources))

    async def store_declarations(self, queue: str, shards: Sequence[QueueKeys]) -> None:
        """Store the limits, the retention policy and the schedules that the application declares for a queue.

        Like a worker, a test registers its schedules again after time has passed, in case they were removed.
        """
        state = self._state
        await state.backend.aio.limits.store(queue)
        if policy := state.policy_of(queue):
            for keys in shards:
                await state.session.aio.run(retention_policy(keys, policy))
        periodic = state.periodic_registry.for_queue(queue)
        if periodic and self._registered.get(queue) != (registration := (self._clock.unix_ms(), periodic)):
            await aio.register_schedules(self._app.aschedules(queue), [each.to_schedule() for each in periodic])
            self._registered[queue] = registration

    def register_schedules(self) -> None:
        """Register the periodic tasks of all queues, so that their intervals count from now."""
        for queue in {each.queue for each in self._state.periodic_registry}:
            periodic = self._state.periodic_registry.for_queue(queue)
            # A task's annotations may name a class that is not defined yet. If the error persists, a drain reports it.
            with contextlib.suppress(InvalidTaskError):
                sync.register_schedules(self._app.schedules(queue), [each.to_schedule() for each in periodic])
                self._registered[queue] = self._clock.unix_ms(), periodic

    def forget_schedules(self) -> None:
        """Have the next drain register the schedules again, even if no time has passed."""
        self._registered.clear()

    def close(self) -> None:
        """Exit the lifespans, and let go of the test's resources and overrides."""
        if self._has_dependencies:
            _RESOLVER.clear()
        self._lifespans.close()
