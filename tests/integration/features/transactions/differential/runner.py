"""Run plans step by step, with echomq or without it, and record what happens."""

import contextlib
import logging
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import django.db
import sqlalchemy as sa

from echomq import EchoMQ, Limit, Unique, Worker, WorkerOptions
from echomq.app import state_of
from echomq.errors import EchoMQError
from echomq.features.admin.inspection.queues import count_by_state
from echomq.features.transactions import producer
from tests.integration.features.transactions.differential.frameworks import (
    FRAMEWORKS,
    CallbackError,
    Framework,
    Level,
    Transaction,
)
from tests.integration.features.transactions.differential.plans import JOBS, KEYS, THREADS, Action, Plan, Step
from tests.support.connection import RawConnection
from tests.support.proxy import FaultProxy
from tests.support.subprocesses import wait_until

_ROLLS_BACK_MARIADB = (1020, 1213)


@dataclass(frozen=True)
class Configuration:
    framework: str
    url: sa.URL
    level: Level
    server_path: str


@dataclass
class Outcome:
    """What became of a plan.

    Attributes:
        events: The rows and the errors that the transactions have seen, after the number of their step.
        committed: The steps that should have taken effect, in the order of their commits.
        orders: The numbers of the steps whose orders are in the database.
        balances: The accounts in the database.
        jobs: The numbers of the steps whose jobs have run, in that order.
    """

    events: list[tuple[int, object]] = field(default_factory=list)
    committed: list[Step] = field(default_factory=list)
    orders: list[int] = field(default_factory=list)
    balances: list[int] = field(default_factory=list)
    jobs: list[int] = field(default_factory=list)


class RollbackError(Exception):
    pass


def define_tasks(app: EchoMQ, ran: list[tuple[int, int]]) -> dict[Action, Any]:
    """Each plan has keys of its own, so that one worker can run the jobs of all plans."""

    async def ship(plan: int, number: int, key: str) -> None:
        ran.append((plan, number))

    return {
        Action.PLAIN_JOB: app.task(name="plain")(ship),
        Action.ORDERED_JOB: app.task(name="ordered", limit=Limit(ordered=True, key="key"))(ship),
        Action.DEBOUNCED_JOB: app.task(name="debounced", unique=Unique(by=["key"], debounce=0.001))(ship),
    }


def run_jobs(server_path: str) -> list[tuple[int, int]]:
    """Run every job on the server, and return their plans and steps."""
    ran: list[tuple[int, int]] = []
    with contextlib.closing(EchoMQ(f"unix://{server_path}")) as app:
        define_tasks(app, ran)
        inspector = app.inspector()
        count = sum(count_by_state(inspector.queue_info("default"), inspector.backlog("default")).values())
        with Worker(app, options=WorkerOptions(maintenance_interval=0.05)):
            wait_until(lambda: len(ran) >= count)
    return ran


class Queue:
    """An application, its relays, and the network between them and the server."""

    def __init__(self, app: EchoMQ, proxy: FaultProxy) -> None:
        self.tasks = define_tasks(app, [])
        self._proxy, self._server_path = proxy, proxy.unix_path
        self._relays = state_of(app).backend.create_relays()

    def perform(self, action: Action) -> None:
        if action is Action.OUTAGE:
            self._proxy.unix_path = f"{self._server_path}.missing"
            self._proxy.disconnect()
        elif action is Action.RECOVERY:
            self._proxy.unix_path = self._server_path
        else:
            for relay in self._relays:
                # The server may be down, or SQLite locked. `drain` notices a relay that never succeeds.
                with contextlib.suppress(EchoMQError, django.db.OperationalError, sa.exc.OperationalError):
                    relay.step()

    def drain(self, admin: sa.Connection) -> None:
        """End any outage, and relay every row."""

        def relay_rows() -> bool:
            admin.exec_driver_sql("UPDATE echomq_outbox SET due_at_ms = 0")
            self.perform(Action.RELAY)
            return not admin.exec_driver_sql("SELECT COUNT(*) FROM echomq_outbox").scalar()

        self.perform(Action.RECOVERY)
        wait_until(relay_rows)


@dataclass
class Interpreter:
    """Runs one transaction as nested `with` blocks, in a generator that is sent one step at a time.

    It also keeps the steps that have not been rolled back, which gives the expected jobs even if nothing was written.
    """

    framework: Framework
    dialect: str
    queue: Queue | None
    plan_id: int
    outcome: Outcome
    _kept: list[Step] = field(default_factory=list)
    _latest: int = 0

    def run(self, begin: Step) -> Generator[None, Step]:
        self._latest = begin.number
        try:
            with self.framework.begin(is_core=begin.action is Action.BEGIN_CORE) as transaction:
                if (yield from self._run_block(transaction, is_nested=False)) is Action.ROLLBACK:
                    raise RollbackError  # noqa: TRY301
                if transaction.is_doomed():
                    self._kept.clear()
        except Exception as error:
            self._record(error)
            if not isinstance(error, CallbackError):
                return
        self.outcome.committed += self._kept

    def _run_block(self, transaction: Transaction, *, is_nested: bool) -> Generator[None, Step, Action]:
        """Return the action that ends the block."""
        while True:
            step = yield
            self._latest = step.number
            match step.action:
                case Action.COMMIT | Action.ROLLBACK:
                    return step.action
                case Action.RELEASE | Action.UNDO:
                    if is_nested:  # Otherwise, an error has already ended the savepoint.
                        return step.action
                case Action.SAVEPOINT | Action.MANUAL_SAVEPOINT:
                    if (end := (yield from self._run_savepoint(transaction, step))) in (Action.COMMIT, Action.ROLLBACK):
                        return end
                case _:
                    try:
                        self._perform(transaction, step)
                        self._kept.append(step)
                    except Exception as error:
                        self._record(error)
                        if not step.catches:
                            raise

    def _run_savepoint(self, transaction: Transaction, step: Step) -> Generator[None, Step, Action]:
        end = Action.UNDO
        self._kept.append(step)
        try:
            with transaction.savepoint() if step.action is Action.SAVEPOINT else transaction.manual_savepoint():
                if (end := (yield from self._run_block(transaction, is_nested=True))) is Action.UNDO:
                    raise RollbackError  # noqa: TRY301
        except Exception as error:
            self._record(error)
            if step in self._kept:  # Otherwise, MariaDB has lost the savepoint, and keeps what has happened since.
                del self._kept[self._kept.index(step) :]
        return end

    def _perform(self, transaction: Transaction, step: Step) -> None:
        if step.action in JOBS:
            if self.queue is not None:
                self.queue.tasks[step.action].enqueue(self.plan_id, step.number, f"{self.plan_id}/{step.key}")
        elif step.action is Action.CALLBACK:
            transaction.add_failing_callback()
        elif rows := transaction.execute(self._to_sql(step)):
            self.outcome.events.append((step.number, rows))

    def _to_sql(self, step: Step) -> str:
        read = f"SELECT balance FROM accounts WHERE id = {step.key}"
        read_only = {"postgresql": "SET TRANSACTION READ ONLY", "mysql": "START TRANSACTION READ ONLY"}
        return {
            Action.READ_ONLY: read_only.get(self.dialect, read),  # SQLite has no such transactions, and no row locks.
            Action.READ: read,
            Action.LOCK: read if self.dialect == "sqlite" else f"{read} FOR UPDATE",
            Action.UPDATE: f"UPDATE accounts SET balance = balance + {step.number + 1} WHERE id = {step.key}",
            Action.INSERT: f"INSERT INTO orders VALUES ({self.plan_id}, {step.number})",
            Action.DUPLICATE: f"INSERT INTO accounts VALUES ({step.key}, 0)",
        }[step.action]

    def _record(self, error: Exception) -> None:
        cause: Any = error.__cause__ if isinstance(error, django.db.Error | sa.exc.DBAPIError) else None
        code = cause.args[0] if cause and self.dialect == "mysql" else getattr(cause, "sqlite_errorname", "")
        self.outcome.events.append((self._latest, f"{type(cause or error).__name__} {code}".strip()))
        if code in _ROLLS_BACK_MARIADB:
            self._kept.clear()


class Runner:
    """Owns the process, because Django's settings and SQLAlchemy's listeners are global."""

    def __init__(self, configuration: Configuration, stack: contextlib.ExitStack, *, has_outbox: bool) -> None:
        logging.disable()
        producer.MAX_WAIT_S = 60  # A send that was given up on would run during later steps.
        producer.PAUSE_S = 0
        engine = sa.create_engine(configuration.url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
        self._admin = stack.enter_context(engine.connect())
        self._reset(configuration)
        self._threads = {thread: stack.enter_context(ThreadPoolExecutor(1)) for thread in THREADS}
        self._framework = FRAMEWORKS[configuration.framework](configuration.url, configuration.level)
        proxy = stack.enter_context(contextlib.closing(FaultProxy(configuration.server_path)))
        app = self._framework.set_up(proxy.url if has_outbox else None)
        self._queue = None if app is None else Queue(app, proxy)

    def _reset(self, configuration: Configuration) -> None:
        with RawConnection(configuration.server_path) as server:
            server.execute("FLUSHALL")
        execute, dialect = self._admin.exec_driver_sql, self._admin.dialect.name
        if dialect == "sqlite":
            execute("PRAGMA synchronous = OFF")
            execute(configuration.level.setup)
        for table in ("accounts", "orders", "echomq_outbox", "django_migrations"):
            execute(f"DROP TABLE IF EXISTS {table}")
        # New statistics would change PostgreSQL's query plans, and with them the serialization failures.
        options = "WITH (autovacuum_enabled = false)" if dialect == "postgresql" else ""
        execute(f"CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER) {options}")
        execute("CREATE TABLE orders (plan INTEGER, step INTEGER, PRIMARY KEY (plan, step))")
        for key in KEYS:
            execute(f"INSERT INTO accounts VALUES ({key}, 0)")

    def run(self, plan: Plan, plan_id: int) -> Outcome:
        execute, outcome = self._admin.exec_driver_sql, Outcome()
        execute("UPDATE accounts SET balance = 0")
        running: dict[int, Generator[None, Any]] = {}
        for step in plan:
            if step.thread is None:
                if self._queue is not None:
                    self._queue.perform(step.action)
                continue
            if is_first := step.action in (Action.BEGIN, Action.BEGIN_CORE):
                interpreter = Interpreter(self._framework, self._admin.dialect.name, self._queue, plan_id, outcome)
                running[step.thread] = interpreter.run(step)
            if step.thread in running:
                with contextlib.suppress(StopIteration):  # The transaction has ended.
                    self._threads[step.thread].submit(running[step.thread].send, None if is_first else step).result()
        outcome.orders = sorted(execute(f"SELECT step FROM orders WHERE plan = {plan_id}").scalars())
        outcome.balances = list(execute("SELECT balance FROM accounts ORDER BY id").scalars())
        if self._queue is not None:
            self._queue.drain(self._admin)
        return outcome


def run_plans(configuration: Configuration, plans: list[Plan], *, has_outbox: bool) -> list[Outcome]:
    with contextlib.ExitStack() as stack:
        runner = Runner(configuration, stack, has_outbox=has_outbox)
        # Orders are never deleted: InnoDB locks a deleted row until it is purged, which happens at no fixed time.
        outcomes = [runner.run(plan, plan_id) for plan_id, plan in enumerate(plans)]
    for plan_id, number in run_jobs(configuration.server_path) if has_outbox else ():
        outcomes[plan_id].jobs.append(number)
    return outcomes
