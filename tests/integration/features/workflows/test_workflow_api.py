"""Workflows from `echomq.workflows`, run by a real worker."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from uuid import UUID

import pytest

from echomq import Context, EchoMQ, EnqueueRequest, Fail, Middleware, ResultTimeoutError, Task, Worker
from echomq.app import state_of
from echomq.cli.permissions import Role, acl_rules
from echomq.errors import PayloadTooLargeError
from echomq.protocol.workflows.calls import sweep_workflows
from echomq.workflows import NodeFailure, NodeState, Workflow, WorkflowFailedError, WorkflowState, chain, group
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, wait_for_counts
from tests.support.workflows import node


class Shop:
    """Tasks that record their calls. `check` fails for the numbers in `broken`."""

    def __init__(self, app: EchoMQ, queue: str) -> None:
        self.calls: list[int] = []
        self.failures: list[NodeFailure] = []
        self.broken: set[int] = set()
        self.app, self.queue = app, queue

        def check(number: int) -> int:
            self.calls.append(number)
            if number in self.broken:
                raise Fail(f"{number} is broken")
            return number + 1

        def collect(values: list[int | None]) -> list[int | None]:
            return values

        def alert(failure: NodeFailure) -> None:
            self.failures.append(failure)

        self.check: Task[[int], int] = app.task(name="check", queue=queue, result_ttl=None)(check)
        self.collect: Task[..., list[int | None]] = app.task(name="collect", queue=queue)(collect)
        self.alert: Task[..., None] = app.task(name="alert", queue=queue)(alert)

    async def run(self, workflow: Workflow[Any]) -> Any:
        async with running_worker(Worker(self.app, self.queue, options=fast_options())):
            return await (await workflow.aenqueue()).aresult(WAIT_TIMEOUT_S)


@pytest.fixture
def shop(app: EchoMQ, queue: str) -> Shop:
    return Shop(app, queue)


async def test_graph_across_queues_and_lanes_passes_typed_results(shop: Shop) -> None:
    other = f"{shop.queue}-other"

    @shop.app.task(queue=other, lane="acme")
    async def identify(number: int) -> UUID:
        return UUID(int=number)

    base = shop.check.node(1)
    workflow: Workflow[Any] = group(identify.node(base), shop.collect.node([base, chain(base, shop.check.node())]))
    async with running_worker(Worker(shop.app, other, options=fast_options())):
        assert await shop.run(workflow) == [UUID(int=2), [2, 3]]
    assert shop.calls == [1, 2]


async def test_sync_handle_can_be_recreated_from_its_id(shop: Shop) -> None:
    def run() -> None:
        submitted = chain(shop.check.node(1), shop.check.node()).enqueue(name="pair")
        handle = shop.app.workflow_handle(str(submitted.workflow_id), queue=submitted.queue)
        assert handle == submitted
        assert handle.result(WAIT_TIMEOUT_S) == 3
        status = handle.status()
        assert (status.name, status.state, status.total, status.progress) == ("pair", WorkflowState.COMPLETED, 2, 1)
        assert not handle.cancel()
        assert not handle.retry()

    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        await asyncio.to_thread(run)


async def test_failure_policy_belongs_to_the_dependency(shop: Shop) -> None:
    shop.broken = {1}
    failing, working = shop.check.node(1), shop.check.node(5)
    strict = shop.check.node(failing)
    assert await shop.run(group(shop.collect.node([failing.optional(), working]), strict.optional())) == [
        [None, 6],
        None,
    ]
    assert sorted(shop.calls) == [1, 5]


@pytest.mark.slow
async def test_error_callback_and_exception_name_the_node_that_mattered(shop: Shop) -> None:
    shop.broken = {0, 1200}
    wide = group(shop.check.node(number) for number in range(1, 1300))
    tail = [shop.check.node(-1) for _ in range(120)]
    workflow = chain([shop.check.node(0).optional(), wide, *tail]).on_error(shop.alert.node())
    with pytest.raises(WorkflowFailedError) as caught:
        await shop.run(workflow)
    (failure,) = shop.failures
    assert (failure.job_id, failure.task, failure.queue) == (caught.value.job_id, "check", shop.queue)
    assert "1200 is broken" in failure.error
    assert -1 not in shop.calls


async def test_error_callback_is_skipped_on_success(shop: Shop) -> None:
    assert await shop.run(shop.check.node(1).on_error(shop.alert.node())) == 2
    assert shop.failures == []


async def test_shared_error_callback_runs_once_if_any_of_its_nodes_fails(shop: Shop) -> None:
    shop.broken = {2}
    for callback in (shop.check.node(9), shop.alert.node()):
        with pytest.raises(WorkflowFailedError):
            await shop.run(group(shop.check.node(number).on_error(callback) for number in (1, 2, 3)))
    assert shop.calls.count(9) == 1
    assert ["2 is broken" in failure.error for failure in shop.failures] == [True]


async def test_node_fails_if_its_worker_may_not_read_its_inputs(shop: Shop, server: RealServer) -> None:
    other = f"{shop.queue}-other"
    with RawConnection(server.unix_path) as admin:
        admin.execute("ACL", "SETUSER", other, "on", ">secret", *acl_rules(Role.WORKER, queues=[other]))
    await chain(group(shop.check.node(1)), shop.collect.options(queue=other).node()).aenqueue()
    await Worker(shop.app, shop.queue, options=fast_options(), max_jobs=1).arun()
    async with EchoMQ(server.url, credentials=lambda: (other, "secret")) as limited:
        Shop(limited, other)
        async with running_worker(Worker(limited, other, options=fast_options())):
            await wait_for_counts(shop.app.ajobs(other), dead=1)


async def test_retry_runs_only_what_did_not_complete(shop: Shop) -> None:
    shop.broken = {2}
    handle = await chain(shop.check.node(1), shop.check.node(), shop.check.node()).aenqueue()
    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        with pytest.raises(WorkflowFailedError):
            await handle.aresult(WAIT_TIMEOUT_S)
        counts = (await handle.astatus()).counts
        assert (counts[NodeState.COMPLETED], counts[NodeState.FAILED], counts[NodeState.SKIPPED]) == (1, 1, 1)
        shop.broken.clear()
        assert await handle.aretry()
        assert await handle.aresult(WAIT_TIMEOUT_S) == 4
    assert shop.calls == [1, 2, 2, 3]


async def test_cancelled_workflow_runs_nothing_until_it_is_retried(shop: Shop) -> None:
    handle = await chain(shop.check.node(1), shop.check.node()).on_error(shop.alert.node()).aenqueue()
    with pytest.raises(ResultTimeoutError):
        await handle.aresult(0.01)
    assert await handle.acancel()
    assert await shop.run(shop.check.node(7)) == 8
    with pytest.raises(WorkflowFailedError) as caught:
        await handle.aresult(WAIT_TIMEOUT_S)
    assert (caught.value.job_id, shop.calls, shop.failures) == (None, [7], [])

    assert await handle.aretry()
    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        assert await handle.aresult(WAIT_TIMEOUT_S) == 3


async def test_node_after_an_empty_group_receives_an_empty_list(shop: Shop) -> None:
    assert await shop.run(chain(group([]), shop.collect.node())) == []


async def test_submitting_an_id_twice_runs_the_workflow_once(shop: Shop) -> None:
    workflow_id = await shop.app.ajobs(shop.queue).mint()
    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        for _ in range(2):
            handle = await shop.check.node(1).aenqueue(workflow_id=workflow_id)
            assert await handle.aresult(WAIT_TIMEOUT_S) == 2
    assert shop.calls == [1]


async def test_oversized_node_submits_nothing(shop: Shop) -> None:
    with pytest.raises(PayloadTooLargeError):
        await chain(shop.check.node(1), shop.collect.node([1_000_000] * 200_000)).aenqueue()
    assert not (await shop.app.aworkflows(shop.queue).list()).workflows


async def test_middleware_adds_headers_and_defers_the_whole_workflow(shop: Shop) -> None:
    deferred: list[Callable[[], None]] = []
    sent: list[object] = []

    class Transaction(Middleware):
        def on_enqueue(self, request: EnqueueRequest) -> None:
            request.headers["user"] = "ada"
            if request.task == "check":
                request.defer(deferred.append)

        @contextmanager
        def around_send(self, requests: Sequence[EnqueueRequest]) -> Iterator[None]:
            yield
            sent.extend(request.job_id for request in requests)

    @shop.app.task(queue=shop.queue)
    def describe(ctx: Context, number: int) -> str:
        return f"{ctx.job_id} {ctx.headers['user']} {number}"

    shop.app.add_middleware(Transaction())
    handle = await chain(shop.check.node(1), describe.node()).aenqueue()
    assert (await handle.astatus()).awaits_commit
    assert await shop.app.aworkflows(shop.queue).get(handle.workflow_id) is None
    (commit,) = deferred
    await asyncio.to_thread(commit)
    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        assert await handle.aresult(WAIT_TIMEOUT_S) == f"{sent[1]} ada 2"


@pytest.mark.parametrize("broken", [set(), {1}])
async def test_default_retention_depends_on_whether_a_node_failed(shop: Shop, broken: set[int]) -> None:
    shop.broken = broken
    handle = await chain(shop.check.node(1).optional(), shop.check.node(5)).aenqueue()
    async with running_worker(Worker(shop.app, shop.queue, options=fast_options())):
        await handle.aresult(WAIT_TIMEOUT_S)
    workflows = shop.app.aworkflows(shop.queue)
    info = await workflows.get(handle.workflow_id)
    assert info is not None
    key = workflows.keys.base + b"workflows:due"
    due_ms = await state_of(shop.app).session.aio.command("ZSCORE", key, str(handle.workflow_id), key=key)
    assert isinstance(due_ms, bytes | float)
    assert float(due_ms) - 3_600_000 == info.finished_at_ms

    # The sweep deletes a successful workflow then, and applies the queue's policy to the others.
    await state_of(shop.app).session.aio.command("ZADD", key, "0", str(handle.workflow_id), key=key)
    assert await state_of(shop.app).session.aio.run(sweep_workflows(workflows.keys)) == 1
    assert (await workflows.get(handle.workflow_id) is not None) == bool(broken)


async def test_handle_finds_a_workflow_on_a_queue_that_no_task_uses(shop: Shop) -> None:
    queue, workflow_id = f"{shop.queue}-other", await shop.app.ajobs(shop.queue).mint()
    await shop.app.aworkflows(queue).submit(workflow_id, [node(1, queue=queue)], name="w", retention_ms=1000)
    assert (await shop.app.workflow_handle(workflow_id).astatus()).queue == queue
