"""Hooks that swallow errors, around tasks in processes: no decision is one."""

import contextlib
from collections.abc import Iterator

from echomq.tasks import Context, Middleware
from echomq.worker.outcome import Answered, Buried, Failed, Postponed
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for


class Calm(Middleware):
    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        with contextlib.suppress(Exception):
            yield


async def test_a_hook_that_swallows_errors_swallows_no_decision_of_a_process(bench: ExecutorHarness) -> None:
    bench.app.add_middleware(Calm())
    bench.app.registry.add(cpu_tasks.end_by)
    bench.begin()
    for how, kind in {"snooze": Postponed, "retry": Failed, "fail": Buried, "raise": Answered}.items():
        assert type(await bench.next_outcome(payload_for(cpu_tasks.end_by, how))) is kind
