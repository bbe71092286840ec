"""The application of the worker and the web processes. The environment has its only settings: a URL and a level."""

import os
from pathlib import Path

from echomq import Context, EchoMQ
from tests.chaos.network.observer import DIRECTORY_VARIABLE, UNSERVED, WORK, Observer

observer = Observer(Path(os.environ[DIRECTORY_VARIABLE]))


class Application:
    """An `EchoMQ` and its tasks. Two of them share no connection, so they learn nothing from each other."""

    def __init__(self) -> None:
        self.app = app = EchoMQ()

        @app.task(name="echo")
        def echo(number: int) -> int:
            return number

        @app.every(1, args=("schedules",))
        @app.task(name="report")
        def report(ctx: Context, work: str) -> None:
            with observer.record(work):
                observer.expect("ZSCORE", WORK.active, str(ctx.job_id))

        @app.task(name="hold", max_attempts=1)
        def hold(ctx: Context) -> None:
            observer.watch_lease("renewals", WORK, str(ctx.job_id))

        self.echo, self.report, self.hold = echo, report, hold
        self.unserved = app.task_by_name("unserved", queue=UNSERVED.queue)
