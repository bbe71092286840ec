"""Imports the application in a task process, and finds the tasks that the worker asks for."""

import importlib
import importlib.util
import mmap
import operator
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple, Protocol, cast

from echomq.engine.tasks.lifespans import Lifespan, LifespanResources
from echomq.engine.tasks.middleware import MiddlewareStack
from echomq.engine.worker.attempt.outcome import RetryDefaults
from echomq.engine.worker.execution.hooks import ProcessHooks
from echomq.engine.worker.execution.invoke import MiddlewareChain, TaskResolver
from echomq.engine.worker.telemetry.log import finish_logging_setup
from echomq.errors import InvalidTaskError
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.task import Task, backend_of
from echomq.features.task_processes.child.kept_attempts import KeptAttempts
from echomq.features.task_processes.child.lifespans import ProcessLifespans
from echomq.features.task_processes.ipc import (
    TASK_PROCESS_HOOKS,
    LoadRequest,
    find_task,
)

MAIN_MODULE_NAME: Final = "__mp_main__"
"""The name under which the worker's main script is imported, so that its `__main__` block does not run."""


class AppParts(Protocol):
    """What a task process uses of an application's `AppState`, which is defined in a higher layer."""

    registry: MutableTaskRegistry
    middleware: MiddlewareStack
    lifespans: Sequence[Lifespan]
    backend: Any
    """The `ClientBackend`, which has the connections."""


class LoadedTask(NamedTuple):
    """A task that is ready to run."""

    task: Task[..., object]
    resolver: TaskResolver
    middleware: MiddlewareChain
    resources: LifespanResources
    kept: KeptAttempts
    """Runs the outcome hooks."""
    app: AppParts
    """Connects the task's forks to the server."""


class TaskCache:
    """The tasks that the worker has had this process import.

    Attributes:
        loaded: The tasks, by name.
        kept: Runs the outcome hooks. Set by `load`.
        retry_defaults: The worker's retry settings. Set by `load`.
    """

    kept: KeptAttempts
    retry_defaults: RetryDefaults

    def __init__(self, loader: "ModuleLoader") -> None:
        self.loaded: dict[str, LoadedTask] = {}
        self._loader = loader
        self._app: AppParts | None = None
        self._lifespans: ProcessLifespans | None = None
        self._hooks: ProcessHooks | None = None

    def load(self, request: LoadRequest, flags: mmap.mmap) -> bool:
        """Make a task ready to run. Returns False if the application lacks it, and the worker process can run it."""
        self.retry_defaults = request.retry_defaults
        if (app := self._app or self._import_app(request)) is None:
            return False
        self._app = app
        resources = self._enter_lifespans(app, request, flags)  # A lifespan can add tasks and middleware.
        if (task := app.registry.find(request.task_name)) is None:
            if request.has_fallback:
                return False
            task = self._import_task(request)
        _load_middleware(task, request.middleware, self._loader)
        registry = MutableTaskRegistry()
        registry.add(task)
        registry.dependency_overrides = app.registry.dependency_overrides
        resolver, chain = TaskResolver(registry, resources), MiddlewareChain(backend_of(task).middleware)
        self.loaded[request.task_name] = LoadedTask(task, resolver, chain, resources, self.kept, app)
        return True

    def close(self) -> None:
        """Exit the lifespans, and run the stop hooks."""
        if self._lifespans is not None:
            self._lifespans.close()
        if self._hooks is not None:
            self._hooks.stop()

    def _import_app(self, request: LoadRequest) -> AppParts | None:
        owner = self._loader.load_app()
        if not request.has_fallback:
            # A `Worker` may not know where its application is defined, or what its script imports besides.
            owner = owner or backend_of(self._import_task(request))
            for module in filter(None, request.middleware.values()):
                self._loader.load(module)
        return None if owner is None else cast("AppParts", owner._state)  # noqa: SLF001 - as `state_of` does

    def _import_task(self, request: LoadRequest) -> Task[..., object]:
        """A script may create its application, or import the task, under `if __name__ == "__main__":`."""
        return find_task(self._loader.load(request.module), request.qualname, request.task_name)

    def _enter_lifespans(self, app: AppParts, request: LoadRequest, flags: mmap.mmap) -> LifespanResources:
        if self._lifespans is None:
            self._hooks = ProcessHooks(app.middleware)
            self._hooks.start()
            self._lifespans = ProcessLifespans(app.lifespans if request.enters_lifespans else (), flags)
            self._lifespans.enter(request.lifespan_timeout_s)
            self.kept = KeptAttempts(app.middleware, self._lifespans)
            finish_logging_setup()
        return self._lifespans.resources


def _load_middleware(task: Task[..., object], expected: dict[str, str], loader: "ModuleLoader") -> None:
    """Import the modules that add the worker's middleware, so that a task never runs without its hooks."""
    for name, module in expected.items():
        if module and name not in backend_of(task).middleware.origins(*TASK_PROCESS_HOOKS):
            loader.load(module)
        if name not in backend_of(task).middleware.origins(*TASK_PROCESS_HOOKS):
            raise InvalidTaskError(
                task.name,
                f"its subprocess does not have the middleware {name}. Call `app.add_middleware` at import time,"
                ' not in a lifespan or under `if __name__ == "__main__":`.',
            )


class ModuleLoader:
    """Imports task modules by name, and the worker's main script from its file."""

    def __init__(self, main_file: str | None, main_package: str | None, app_target: str | None) -> None:
        self._app_target = app_target
        self._main_file = main_file
        self._main_package = main_package
        self._main_module: ModuleType | None = None

    def load_app(self) -> Any:
        """Import the application and its tasks. Returns None if the worker's script only creates it when it is run."""
        if self._app_target is None:
            return None
        module, _, attribute = self._app_target.partition(":")
        app_module = self.load(module)
        try:
            app = operator.attrgetter(attribute)(app_module)
        except AttributeError:
            return None
        app.registry.load()
        return app

    def load(self, name: str) -> ModuleType:
        """Import and return a module."""
        if name != "__main__":
            return importlib.import_module(name)
        if self._main_module is None:
            self._main_module = self._import_main()
        return self._main_module

    def _import_main(self) -> ModuleType:
        # Importing multiprocessing overwrites sys.modules["__mp_main__"]. Do it first, or pickle could not find the
        # classes that the script defines.
        importlib.import_module("multiprocessing")
        path = self._main_file
        spec = None if path is None else importlib.util.spec_from_file_location(MAIN_MODULE_NAME, path)
        if spec is None or spec.loader is None:
            raise ImportError("The worker's main module has no file. Define process tasks in an importable module.")
        module = importlib.util.module_from_spec(spec)
        module.__package__ = self._main_package
        previous = sys.modules.get(MAIN_MODULE_NAME)
        sys.modules[MAIN_MODULE_NAME] = module
        try:
            spec.loader.exec_module(module)
        except BaseException:
            if previous is not None:
                sys.modules[MAIN_MODULE_NAME] = previous
            raise
        return module
