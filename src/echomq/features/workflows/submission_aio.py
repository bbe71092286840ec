"""Submit workflows of tasks, and read their results.

`AsyncGraphClient` implements `Workflow.enqueue` and the methods of `WorkflowHandle`. It generates (*mints*) the ids,
runs the middleware, and passes the encoded nodes to the low-level client in `queue_aio.py`. The *home* of a workflow is
the queue that stores it.

A submission is *deferred* if it has to wait for a database transaction to commit. It then waits in this process, or as
a row in the *outbox*, a database table whose rows are sent to the server later.

`AsyncChildWorkflows` serves `ctx.wait_for`, and `load_inputs` gives a worker the results that a node takes as
arguments.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from msgspec import structs

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import NoPermissionError, WrongTypeError, invalid_workflow_error
from echomq.engine.producer.aio import AsyncProducer
from echomq.engine.producer.minter_aio import MAX_COLLISION_RETRIES
from echomq.engine.session.encryption import encrypt_call
from echomq.engine.session.session import SessionManager
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.message import Message, with_options
from echomq.engine.tasks.middleware import id_of
from echomq.engine.tasks.options.on_commit import Deferral, OnCommit
from echomq.engine.tasks.registry import TaskRegistry
from echomq.errors import (
    DecodeError,
    EchoMQError,
    OutcomeUnknownError,
    ResultTimeoutError,
    UnknownTaskError,
    WorkflowFailedError,
    WorkflowNotFoundError,
)
from echomq.features.limits.references_aio import AsyncReferenceChecker
from echomq.features.queue_clients.base_aio import pin, router_of
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.transactions.aio import (
    AsyncChangeDeferrer,
    check_references,
    check_routes,
    check_servers,
    divert,
    find_or_send,
    mint_ids,
)
from echomq.features.transactions.deferred import (
    OUTBOX_POLL_INTERVAL_MS,
    DeferredSends,
    Outbox,
    OutboxEntry,
    RowOutcome,
    Unsent,
)
from echomq.features.transactions.rows import Action, Change, workflow_row
from echomq.features.transactions.selection import TransactionalStack
from echomq.features.workflows.builder import Workflow, build_graph
from echomq.features.workflows.graph import Graph
from echomq.features.workflows.handle import (
    NO_LAST_NODE,
    WorkflowHandle,
    WorkflowHandleBackend,
    WorkflowRequest,
    WorkflowStatus,
    unstarted_status,
    workflow_status,
)
from echomq.features.workflows.inputs import (
    NodeFailure,
    assemble,
    bind_inputs,
    check_repeats,
    decode_output,
    failure_nodes,
    result_nodes,
)
from echomq.features.workflows.queue_aio import AsyncWorkflows, find_workflow, pin_for_job, store_draft
from echomq.protocol import NewJob
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.sizes import check_sizes
from echomq.protocol.workflows.calls import cancel_workflow, commit_workflow, draft_workflow
from echomq.protocol.workflows.records import NewNode, NodeInfo, NodeState, Trigger, WorkflowInfo, WorkflowState
from echomq.serialization.encryption import check_decrypted, is_encrypted
from echomq.serialization.envelope import NodeLink
from echomq.serialization.results import decode_stored_result

Draft = tuple[JobId, bytes]
"""The id of a workflow that is stored but not started, and the submission id that is needed to start it."""

_MIN_WAIT_INTERVAL_S: Final = 0.1


class AsyncGraphClient:
    """Submits workflows through the application's middleware, and waits for them.

    Args:
        get_jobs: Returns the jobs client of a queue.
        get_workflows: Returns the workflows client of a queue.
        middleware: The application's middleware.
        registry: The application's tasks, whose return types decode the results.
        sessions: Holds the current session.
        producer: Mints the ids, and subscribes to discarded nodes.
        check_placement: Refuses a node whose task's limit could not be enforced on a sharded queue.
        references: Checks the nodes that only name their task.
        known_queues: Returns the queues that this process uses.
        list_queues: Returns the queues that are registered on the server.
        wait: Waits for the job row that stands for a running workflow to disappear, given the workflow's queue, its
            id and a timeout in milliseconds.
        send_deferred: The synchronous client's `send`.
        deferred: Tracks the deferred workflows.
        changes: Defers cancellations and retries.
        get_outbox: Returns the transactional outbox, if one is in use.
        max_payload_bytes: The size limit of each node's payload.
    """

    def __init__(
        self,
        get_jobs: Callable[[str], AsyncJobs],
        get_workflows: Callable[[str], AsyncWorkflows],
        middleware: TransactionalStack,
        registry: TaskRegistry,
        *,
        sessions: SessionManager,
        producer: AsyncProducer,
        check_placement: Callable[[Message[Any]], None],
        references: AsyncReferenceChecker,
        known_queues: Callable[[], frozenset[str]],
        list_queues: Callable[[], Awaitable[list[str]]],
        wait: Callable[[str, JobId, int | None], Awaitable[object]],
        send_deferred: Callable[[WorkflowRequest, JobId, Sequence[Message[Any]], str | None], JobId],
        deferred: DeferredSends[WorkflowStatus],
        changes: AsyncChangeDeferrer,
        get_outbox: Callable[[], Outbox | None],
        max_payload_bytes: int,
    ) -> None:
        self._get_jobs = get_jobs
        self._get_workflows = get_workflows
        self._middleware = middleware
        self._registry = registry
        self._sessions = sessions
        self._producer = producer
        self._check_placement = check_placement
        self._references = references
        self._known_queues = known_queues
        self._list_queues = list_queues
        self._wait = wait
        self._send_deferred = send_deferred
        self._deferred = deferred
        self._changes = changes
        self._get_outbox = get_outbox
        self._max_payload_bytes = max_payload_bytes

    async def submit(self, request: WorkflowRequest, backend: WorkflowHandleBackend) -> WorkflowHandle[Any]:
        """Submit a workflow, or defer that if a hook asks for it, and return its handle."""
        minted_id, messages, deferral = await self._run_enqueue_hooks(request.graph)
        workflow_id = request.workflow_id or minted_id
        deferral = deferral or await divert(messages, self._get_outbox())
        if deferral is None:
            return WorkflowHandle(await self.send(request, workflow_id, messages), request.queue, backend)
        with self._middleware.reporting_unsent(messages):
            check_sizes("payload", [message.payload() for message in messages], self._max_payload_bytes)
            await check_servers(messages, self._sessions, self._get_outbox())
            await check_routes(messages, self._get_outbox())
        handle: WorkflowHandle[Any] = WorkflowHandle(workflow_id, request.queue, backend)
        entry = Unsent(request.name, unstarted_status(workflow_id, request.name, request.queue, len(messages)))

        def send() -> None:
            sent_id = self._send_deferred(request, workflow_id, messages, entry.cancel_reason)
            # The workflow gets a new id if its minted id was taken, so update the frozen handle.
            object.__setattr__(handle, "workflow_id", sent_id)

        def to_outbox() -> list[OutboxEntry]:
            return [self._to_outbox(request, workflow_id, messages, entry.cancel_reason)]

        await deferral.aapply(self._deferred.add({workflow_id: entry}, send, to_outbox))
        return handle

    async def send(
        self,
        request: WorkflowRequest,
        workflow_id: JobId,
        messages: Sequence[Message[Any]],
        cancel_reason: str | None = None,
    ) -> JobId:
        """Send a workflow whose messages have been through `on_enqueue`, and return the id that it ends up with.

        A workflow that was cancelled while it was deferred is stored as cancelled, so that its clean-up nodes run and
        it can be retried.
        """

        async def store(workflow_id: JobId, messages: Sequence[Message[Any]]) -> JobId | None:
            with self._middleware.run_send_hooks(messages) as (final, sent_ids):
                home = await router_of(self._get_jobs(request.queue)).keys_for(workflow_id)
                try:
                    is_new = await self._get_workflows(home.queue).submit(
                        workflow_id,
                        self._build_nodes(request.graph, workflow_id, home, final),
                        name=request.name,
                        retention_ms=request.retention_ms,
                        output=request.graph.output,
                        cancel_reason=cancel_reason,
                        submission_id=request.submission_id,  # A repeated send must not look like a collision.
                    )
                except OutcomeUnknownError as error:
                    error.job_id = str(workflow_id)
                    raise
                # If the caller chose the id, an existing workflow means a repeated submission. If the id was minted, it
                # has collided with another id, and returning None tries a new one.
                is_duplicate = not is_new and request.workflow_id is not None
                sent_ids.extend(workflow_id if is_duplicate else id_of(message) for message in messages)
            return workflow_id if is_new or is_duplicate else None

        # Submitting a cancelled workflow discards its nodes at once, so the middleware has to subscribe beforehand.
        if cancel_reason is not None:
            await self._subscribe_to_discards(request, messages)
        sent_id = await self._retry_collisions(store, request.graph, workflow_id, messages)
        await self._subscribe_to_discards(request, messages)
        if hook := self._sessions.current.hook:
            await hook.aon_write(len(messages))
        return sent_id

    async def _retry_collisions[T](
        self,
        store: Callable[[JobId, Sequence[Message[Any]]], Awaitable[T | None]],
        graph: Graph,
        workflow_id: JobId,
        messages: Sequence[Message[Any]],
    ) -> T:
        """Return the result of `store`. While that is None, the minted id is taken, so start over with new ids."""
        for _ in range(MAX_COLLISION_RETRIES):
            if (stored := await store(workflow_id, messages)) is not None:
                return stored
            self._producer.minter.report_collision(workflow_id)
            workflow_id, messages, _deferral = await self._run_enqueue_hooks(graph, on_commit=False)
        raise EchoMQError("The workflow was not submitted, because each id that was generated for it already exists")

    def _to_outbox(
        self, request: WorkflowRequest, workflow_id: JobId, messages: Sequence[Message[Any]], cancel_reason: str | None
    ) -> OutboxEntry:
        """Like `send`, but return the server calls as a row for the outbox instead of making them."""
        outbox, submission_id = self._get_outbox(), request.submission_id
        assert outbox is not None
        home = outbox.route(request.queue, NewJob(workflow_id, b""))
        with self._middleware.run_send_hooks(messages) as (final, sent_ids):
            drafts = draft_workflow(
                home,
                workflow_id,
                self._build_nodes(request.graph, workflow_id, home, final),
                submission_id=submission_id,
                route=lambda job: outbox.route(job.queue, NewJob(job.job_id, b"", lane=job.lane)),
                name=request.name,
                retention_ms=request.retention_ms,
                output=request.graph.output,
            )
            sent_ids.extend(map(id_of, messages))
        calls = [*drafts, commit_workflow(home, workflow_id, submission_id, cancel_reason=cancel_reason)]
        calls = [encrypt_call(self._registry.keyring, call) for call in calls]
        has_chosen_id = request.workflow_id is not None
        return OutboxEntry(workflow_row(home, workflow_id, calls, request.name, has_chosen_id=has_chosen_id))

    async def _subscribe_to_discards(self, request: WorkflowRequest, messages: Sequence[Message[Any]]) -> None:
        if self._middleware.subscription.discards:
            queues = {request.queue, *(message.definition.queue for message in messages)}
            await self._producer.subscribe_to_discards(queues)

    async def get(self, queue: str | None, workflow_id: JobId) -> WorkflowInfo:
        """Return the summary of a workflow, or raise `WorkflowNotFoundError`. Without a queue, search all of them."""
        if isinstance(info := await self._find(queue, workflow_id), RowOutcome):
            raise WorkflowNotFoundError(str(workflow_id), queue)
        return info

    async def _find(self, queue: str | None, workflow_id: JobId) -> WorkflowInfo | RowOutcome:
        """Like `get`, but return a `RowOutcome` if the workflow is in the outbox and the server refuses its row."""

        async def get_from(name: str) -> WorkflowInfo | None:
            return await self._get_workflows(name).get(workflow_id)

        async def find() -> WorkflowInfo | None:
            if queue is None:
                return await find_workflow(get_from, self._known_queues(), self._list_queues)
            return await get_from(queue)

        if (info := await find_or_send(workflow_id, find, self._get_outbox())) is None:
            raise WorkflowNotFoundError(str(workflow_id), queue)
        return info

    async def status(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Implement `WorkflowHandle.status`."""
        if (entry := self._deferred.find(handle.workflow_id)) is None:
            return workflow_status(await self.get(handle.queue, handle.workflow_id))
        if entry.cancel_reason is None:
            return entry.status
        counts = {**dict.fromkeys(NodeState, 0), NodeState.CANCELLED: entry.status.total}
        return replace(entry.status, state=WorkflowState.CANCELLED, counts=counts)

    async def result(self, handle: WorkflowHandle[Any], timeout_ms: int | None) -> Any:
        """Implement `WorkflowHandle.result`."""
        if hook := self._sessions.current.hook:
            timeout_ms = await hook.aon_wait(timeout_ms)
        timeout_ms = await self._deferred.await_(handle.workflow_id, timeout_ms)
        workflow_id = handle.workflow_id
        if (entry := self._deferred.find(workflow_id)) and entry.cancel_reason is not None:
            raise WorkflowFailedError(str(workflow_id))
        start, remaining_ms = SYSTEM_CLOCK.monotonic(), timeout_ms
        queue = handle.queue or (await self._get_once_sent(None, workflow_id, start, timeout_ms)).queue
        if timeout_ms is not None:
            remaining_ms = max(timeout_ms - int((SYSTEM_CLOCK.monotonic() - start) * 1000), 0)
        while True:
            await self._wait(queue, workflow_id, remaining_ms)
            info = await self._get_once_sent(queue, workflow_id, start, timeout_ms)
            if info.state is not WorkflowState.RUNNING:
                return await load_result(self._get_workflows(queue), info, self._registry)
            if timeout_ms is not None:
                remaining_ms = timeout_ms - int((SYSTEM_CLOCK.monotonic() - start + _MIN_WAIT_INTERVAL_S) * 1000)
                if remaining_ms <= 0:
                    status = workflow_status(info)
                    reason = f"the workflow is {status}. `echomq workflow show {workflow_id}` lists its nodes"
                    raise ResultTimeoutError(str(workflow_id), info.name, timeout_ms, reason)
            # The wait has ended although the workflow is running. The workflow was retried, has only just left the
            # outbox, or lacks its job row until a worker's next sweep. Pause to avoid a busy loop.
            await AsyncWaits.sleep(_MIN_WAIT_INTERVAL_S)

    async def _get_once_sent(
        self, queue: str | None, workflow_id: JobId, start: float, timeout_ms: int | None
    ) -> WorkflowInfo:
        """Like `get`, but wait for a workflow that is still in the outbox, until `timeout_ms` after `start`."""
        while isinstance(info := await self._find(queue, workflow_id), RowOutcome):
            pause_ms = OUTBOX_POLL_INTERVAL_MS
            if timeout_ms is not None:
                pause_ms = min(pause_ms, timeout_ms - int((SYSTEM_CLOCK.monotonic() - start) * 1000))
                if pause_ms <= 0:
                    raise ResultTimeoutError(str(workflow_id), "workflow", timeout_ms, "it is waiting in the outbox")
            await AsyncWaits.sleep(pause_ms / 1000)
        return info

    async def find_last_node(self, handle: WorkflowHandle[Any]) -> NodeInfo | None:
        """Return the node whose result is the workflow's, or None if the workflow has ended before it."""
        if (entry := self._deferred.find(handle.workflow_id)) is not None:
            return NodeInfo(0, "", NodeState.WAITING, Trigger.SUCCESS, ()) if entry.cancel_reason is None else None
        info = await self.get(handle.queue, handle.workflow_id)
        if (index := decode_output(info.output).node) is None:
            raise invalid_workflow_error(NO_LAST_NODE)
        if (node := await _get_node(self._get_workflows(info.queue), str(info.workflow_id), index)) is None:
            raise WorkflowNotFoundError(str(info.workflow_id), info.queue)
        return None if node.state is NodeState.WAITING and info.state is not WorkflowState.RUNNING else node

    async def cancel(self, handle: WorkflowHandle[Any], reason: str, on_commit: OnCommit) -> bool:
        """Implement `WorkflowHandle.cancel`."""
        is_unsent, previous = await self._changes.swap_cancel_reason(
            self._deferred, handle.workflow_id, reason, on_commit
        )
        if is_unsent:
            return previous is None
        change = Change(Action.CANCEL_WORKFLOW, handle.queue, str(handle.workflow_id), text=reason)
        cancel_workflow(QueueKeys(change.home), handle.workflow_id, reason)  # Validates the reason.
        try:
            return await self._request(change, on_commit)
        except WorkflowNotFoundError:
            return False

    async def retry(self, handle: WorkflowHandle[Any], on_commit: OnCommit) -> bool:
        """Implement `WorkflowHandle.retry`."""
        is_unsent, previous = await self._changes.swap_cancel_reason(
            self._deferred, handle.workflow_id, None, on_commit
        )
        if is_unsent:
            return previous is not None
        return await self._request(Change(Action.RETRY_WORKFLOW, handle.queue, str(handle.workflow_id)), on_commit)

    async def _request(self, change: Change, on_commit: OnCommit) -> bool:
        if await self._changes.defer(change, on_commit):
            return True
        await self._deferred.await_(JobId.parse(change.target))
        return await self.apply_change(change)

    async def apply_change(self, change: Change) -> bool:
        """Cancel or retry a workflow now, and return whether that had an effect. Raises `WorkflowNotFoundError`."""
        workflow_id = JobId.parse(change.target)
        workflows = self._get_workflows((await self.get(change.queue, workflow_id)).queue)
        if change.action is Action.RETRY_WORKFLOW:
            has_changed = await workflows.retry(workflow_id)
        else:
            has_changed = await workflows.cancel(workflow_id, change.text)
        if hook := self._sessions.current.hook:
            await hook.aon_write()
        return has_changed

    def children(
        self, keys: QueueKeys, job_id: JobId, draft: Callable[[Workflow[Any]], Awaitable[Draft]]
    ) -> "AsyncChildWorkflows":
        """Return the client for the workflows that a job in this queue waits for."""
        return AsyncChildWorkflows(pin_for_job(self._get_workflows(keys.queue), keys), self._registry, job_id, draft)

    async def draft_child(self, keys: QueueKeys, job_id: JobId, workflow: Workflow[Any]) -> Draft:
        """Store the workflow of a `ctx.wait_for` as a draft, without starting it.

        The write that saves the job's step also starts the draft. A worker that has lost the job's lease cannot save
        the step, and therefore starts nothing.
        """
        workflows, graph = pin(self._get_workflows(keys.queue), [keys]), build_graph(workflow)
        await _check_not_behind(pin(self._get_jobs(keys.queue), [keys]), job_id, graph)
        request, output = WorkflowRequest.create(graph, None, None, None), graph.output

        async def store(workflow_id: JobId, messages: Sequence[Message[Any]]) -> Draft | None:
            with self._middleware.run_send_hooks(messages) as (final, sent_ids):
                submission = await store_draft(
                    router_of(workflows),
                    workflow_id,
                    self._build_nodes(graph, workflow_id, workflows.keys, final),
                    name=request.name,
                    retention_ms=request.retention_ms,
                    output=_parent_prefix(job_id) + output[1:] if self._registry.keyring.encrypts else output,
                )
                sent_ids.extend(map(id_of, messages))
            return None if submission is None else (workflow_id, submission)

        workflow_id, messages, _ = await self._run_enqueue_hooks(graph, on_commit=False)
        return await self._retry_collisions(store, graph, workflow_id, messages)

    async def _run_enqueue_hooks(
        self, graph: Graph, **options: object
    ) -> tuple[JobId, list[Message[Any]], Deferral | None]:
        """Return a new workflow id, the messages with their ids, lanes and final headers, and any deferral."""
        nodes = self._producer.inherit_lane(graph.messages)
        for message in nodes:
            self._check_placement(message)
        # These checks need the server. With an outbox, the caller must not wait long for the server.
        if (outbox := self._get_outbox()) is not None:
            await check_references(nodes, outbox)
        else:
            if any(message.definition.is_reference for message in nodes):
                await self._producer.check_breaker()
            await self._references.check(message.definition for message in nodes)
        with self._middleware.minting(nodes):
            count = len(nodes) + 1
            workflow_id, *job_ids = await mint_ids(self._producer.minter, count, self._get_outbox())
        pairs = zip(nodes, job_ids, strict=True)
        messages = [with_options(message, job_id=job_id, **options) for message, job_id in pairs]
        return workflow_id, *self._middleware.run_enqueue_hooks(messages)

    def _build_nodes(
        self, graph: Graph, workflow_id: JobId, home: QueueKeys, messages: Sequence[Message[Any]]
    ) -> list[NewNode]:
        job_ids = [*map(id_of, messages)]
        nodes = graph.build_nodes(messages, job_ids, workflow_id=workflow_id, home=home)
        check_sizes("payload", [node.job.payload for node in nodes if node.job], self._max_payload_bytes)
        return nodes


class AsyncChildWorkflows:
    """The workflows of `Context.wait_for`, which are stored beside their job. `draft` stores a new one."""

    def __init__(
        self,
        workflows: AsyncWorkflows,
        registry: TaskRegistry,
        job_id: JobId,
        draft: Callable[[Workflow[Any]], Awaitable[Draft]],
    ) -> None:
        self.draft = draft
        self.retry = workflows.retry
        self._job_id = job_id
        self._workflows = workflows
        self._registry = registry

    async def get(self, workflow_id: JobId) -> WorkflowInfo:
        """Return the summary of a workflow, or raise `WorkflowNotFoundError`."""
        if (info := await self._workflows.get(workflow_id)) is None:
            raise WorkflowNotFoundError(str(workflow_id), self._workflows.queue)
        if info.state is WorkflowState.CANCELLED and info.counts[NodeState.COMPLETED] == sum(info.counts.values()):
            # The cancellation came too late, so a retry of the job gets the result.
            return structs.replace(info, state=WorkflowState.COMPLETED)
        return info

    async def result(self, info: WorkflowInfo) -> Any:
        """Return the result of a workflow that has ended, or raise `WorkflowFailedError`."""
        # The step that holds the workflow's id is not encrypted, so someone could point it at another workflow. The
        # workflow's output is authenticated, so check that it names this job as the parent.
        if self._registry.keyring.expects_encryption:
            output = check_decrypted(None, info.output, "result")
            if not output.startswith(_parent_prefix(self._job_id)):
                raise DecodeError(None, f"workflow {info.workflow_id} was not started by this job", kind="result")
        return await load_result(self._workflows, info, self._registry)


def _parent_prefix(job_id: JobId) -> bytes:
    """Return how the authenticated (sealed) output of a workflow begins if this job has started it."""
    return b'{"parent":"%b",' % job_id.encode()


async def _check_not_behind(jobs: AsyncJobs, job_id: JobId, graph: Graph) -> None:
    """Raise `ValidationError` if a node would wait behind the job that is about to wait for it."""
    tasks = graph.ordered_tasks
    job = await jobs.get_job(job_id) if tasks else None
    if isinstance(job, StoredJob) and (task := tasks.get(job.limiter or "")):
        raise invalid_workflow_error(
            f"{task} has the same ordered key as the job that waits for it, so it could never start."
            " Call its function with `ctx.step`, or enqueue it without waiting."
        )


async def load_inputs(workflows: AsyncWorkflows, payload: bytes, link: NodeLink) -> bytes:
    """Return the payload of a node with the results of its dependencies among the arguments.

    Args:
        workflows: The client for the queue that `link` names.
        payload: The job's payload.
        link: The `workflow` field of its envelope.

    Raises:
        DecodeError: The workflow no longer exists or cannot be read, or a dependency has no usable result.
    """
    inputs = (link.inputs or {}).values()
    indexes = result_nodes(inputs)
    # The server has copied the result of the node's only dependency into the payload, which saves a request.
    if link.previous and len(indexes) == 1 and not is_encrypted(bytes(link.previous[0])):
        node = NodeInfo(indexes[0], "", NodeState.COMPLETED, Trigger.SUCCESS, (), result=bytes(link.previous[0]))
        return bind_inputs(payload, {node.index: node}, {})
    try:
        nodes = {node.index: node for node in await workflows.nodes(link.id, indexes)}
        failures = {index: await _find_failure(workflows, link.id, index) for index in failure_nodes(inputs)}
    except (NoPermissionError, WrongTypeError) as error:  # Unlike an outage, waiting does not fix these.
        raise DecodeError(
            None, f"its inputs in workflow {link.id} on queue {link.queue} are unreadable: {error}"
        ) from error
    return bind_inputs(payload, nodes, failures)


async def load_result(workflows: AsyncWorkflows, info: WorkflowInfo, registry: TaskRegistry) -> Any:
    """Return the result of a workflow that has finished.

    Raises:
        WorkflowFailedError: It failed or was cancelled.
        WorkflowNotFoundError: It was deleted meanwhile.
        DecodeError: A result does not match its task's return type.
    """
    workflow_id = str(info.workflow_id)
    if info.state is not WorkflowState.COMPLETED:
        failed_node = info.failed_node if info.state is WorkflowState.FAILED else None
        if failed_node is not None and (failed := await _get_node(workflows, workflow_id, failed_node)):
            raise WorkflowFailedError(workflow_id, str(failed.job_id), failed.name, failed.error or "")
        raise WorkflowFailedError(workflow_id)
    output = decode_output(info.output)
    indexes = result_nodes([output])
    nodes = {node.index: node for node in await workflows.nodes(workflow_id, indexes)}
    if len(nodes) < len(indexes):
        raise WorkflowNotFoundError(workflow_id, info.queue)
    check_repeats([output], nodes, {})
    decoders = {name: _find_decoder(registry, name) for name in {node.name for node in nodes.values()}}

    def value_of(index: int) -> Any:
        node = nodes[index]
        if node.state is not NodeState.COMPLETED or not node.result:
            return None
        return decoders[node.name](check_decrypted(node.name, node.result, "result"))

    return assemble(output, value_of)


async def _find_failure(workflows: AsyncWorkflows, workflow_id: str, join_index: int) -> NodeFailure:
    """Return the failure that triggered the join before an error callback."""
    join = await _get_node(workflows, workflow_id, join_index)
    if join and (guarded := await workflows.nodes(workflow_id, join.dependencies)):
        # There is no cause if the dead job has been retried since, and has completed.
        indexes = [*dict.fromkeys(node.cause for node in guarded if node.cause is not None)] or [guarded[0].index]
        if causes := await workflows.nodes(workflow_id, indexes):
            node = next((cause for cause in causes if cause.state is not NodeState.CANCELLED), causes[0])
            check_decrypted(node.name, (node.error or "").rpartition(": ")[2].encode(errors="replace"), "error")
            return NodeFailure(workflow_id, str(node.job_id), node.name, node.queue or "", node.error or "")
    raise DecodeError(None, f"workflow {workflow_id} no longer exists")


async def _get_node(workflows: AsyncWorkflows, workflow_id: str, index: int) -> NodeInfo | None:
    return next(iter(await workflows.nodes(workflow_id, [index])), None)


def _find_decoder(registry: TaskRegistry, task: str) -> Callable[[bytes], Any]:
    try:
        return registry.get(task).definition.schema.results.decode
    except UnknownTaskError:
        return decode_stored_result
