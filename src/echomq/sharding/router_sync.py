# Generated from router_aio.py by tools/generate_sync.py. Do not edit.
"""The base class of the per-queue clients."""

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from itertools import product
from typing import Concatenate, ParamSpec, Self, TypeVar

from echomq._utils.errors import WrongTypeError
from echomq._utils.validation import check_number
from echomq.engine.session.runner_sync import SyncCallRunner, run_or_raise
from echomq.errors import EchoMQError, InvalidOptionError, QueueFullError
from echomq.protocol import Gone
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.keys import MAX_SHARDS, LaneName, QueueKeys
from echomq.protocol.results.calls import get_result
from echomq.protocol.shards import ShardLayout
from echomq.protocol.sizes import PIPELINE_SIZE, select_batch_error
from echomq.sharding.directory_sync import SyncShardDirectory

P = ParamSpec("P")
T = TypeVar("T")

Probe = Callable[[QueueKeys], Call[object]]
"""Builds a call whose verdict tells whether a shard has what the caller is looking for."""


class SyncQueueBase:
    """A client bound to one queue with all its shards, or to a single shard."""

    def __init__(
        self,
        queue: str,
        runner: SyncCallRunner,
        *,
        namespace: str | None = None,
        directory: SyncShardDirectory | None = None,
    ) -> None:
        self._keys = QueueKeys(queue, namespace)
        self._runner = runner
        self._directory = directory
        # Set if this client addresses fixed shards, whatever the queue's count is.
        self._pinned = ShardLayout([self._keys]) if directory is None else None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.queue!r}){f'.shard({self._keys.shard})' if self._keys.shard else ''}"

    @property
    def queue(self) -> str:
        """The queue name."""
        return self._keys.queue

    @property
    def keys(self) -> QueueKeys:
        """The names of the keys on the server. For a whole sharded queue, those of shard 0."""
        return self._keys

    def shard(self, index: int) -> Self:
        """Return a client for one shard, which it treats as an ordinary queue. Does not contact the server.

        Its methods do not check the shard count. To check it, get the client from `shards`.

        Raises:
            InvalidOptionError: The application declares no such shard.
        """
        declared = None if self._directory is None else self._directory.declared_count(self.queue)
        check_number("shard", index, maximum=(declared or MAX_SHARDS) - 1)
        return self.with_layout(ShardLayout([QueueKeys(self.queue, self._keys.namespace, index)]))

    def shards(self) -> list[Self]:
        """Return a client for each shard that this client addresses. A queue that is not sharded has one."""
        return [self.with_layout(ShardLayout([keys])) for keys in (self._layout()).shards]

    def check_shards(self) -> None:
        """Compare the application's shard count with the server's, once each time that it is opened. Internal.

        The client of a single shard queries that shard, so the other nodes need not be available.

        Raises:
            ShardCountError: The counts differ.
        """
        if self._directory is not None and self.queue not in self._directory.checked():
            self._directory.load(self.queue, lambda _: self._keys)

    def with_layout(self, layout: ShardLayout) -> Self:
        """Return a client that addresses these shards without checking their count. Internal."""
        client = copy(self)
        client._keys, client._pinned = layout.shards[0], layout  # noqa: SLF001 - same class
        return client

    def _known_layout(self) -> ShardLayout | None:
        """Return the layout if that needs no request. Hot paths try this first to avoid a coroutine."""
        return self._pinned or self._directory.checked().get(self._keys.queue)  # type: ignore[union-attr]

    def _layout(self, select: Callable[[ShardLayout], QueueKeys] | None = None) -> ShardLayout:
        """Return the checked layout. `select` returns the shard that the caller is going to use."""
        if (layout := self._known_layout()) is not None:
            return layout
        assert self._directory is not None
        return self._directory.load(self.queue, select)

    def _route(self, select: Callable[[ShardLayout], QueueKeys]) -> QueueKeys:
        """Return the shard that `select` chooses."""
        layout = self._layout(select)
        return layout.only or select(layout)

    def _only_shard(self) -> QueueKeys:
        """Return the keys for an operation that has no meaning across shards."""
        layout = self._known_layout() or self._layout()
        if layout.only is None:
            hint = "Call this method on `client.shard(index)`, or on each of `client.shards()`."
            raise InvalidOptionError("queue", self.queue, "unsharded for this operation", hint=hint)
        return layout.only

    def _lane_shard(self, lane: LaneName) -> QueueKeys:
        return (self._layout(lambda layout: layout.for_lane(lane))).for_lane(lane)

    def _locate_job(self, job_id: JobId | str, *fallbacks: Probe) -> QueueKeys:
        """Return the shard with the job's row, result or receipt, or else one that a fallback finds, or else any."""
        if (known := self._known_layout()) is not None and known.only is not None:
            return known.only
        parsed = JobId.parse(job_id)
        return self._locate(
            lambda layout: layout.for_job(parsed, None), partial(get_result, job_id=parsed), *fallbacks, missing=Gone
        )

    def _locate(self, guess: Callable[[ShardLayout], QueueKeys], *probes: Probe, missing: type) -> QueueKeys:
        """Return the shard whose verdict is not `missing`, or else the guessed one, which is queried first.

        A probe is only sent if the earlier ones have found nothing.
        An unavailable shard is only an error if no other has what the caller is looking for.
        """
        layout = self._layout(guess)
        if layout.only is not None:
            return layout.only
        likely = guess(layout)
        failure: EchoMQError | None = None
        others = [keys for keys in layout.shards if keys is not likely]
        for probe, shards in product(probes, ([likely], others)):
            results = self._run_until_failure([probe(keys) for keys in shards], pipeline_size=MAX_SHARDS)
            for keys, result in zip(shards, results, strict=True):
                if isinstance(result, EchoMQError) and not isinstance(result, WrongTypeError):
                    failure = failure or result
                elif not isinstance(result, missing):
                    return keys
        if failure is not None:
            raise failure
        return likely

    def _validate(self, build_call: Callable[[QueueKeys], Call[T]]) -> None:
        """Build a call before the shard count is requested, so that invalid arguments are reported without I/O."""
        if self._known_layout() is None:
            build_call(self._keys)

    def _run_on_only_shard(
        self, build: Callable[Concatenate[QueueKeys, P], Call[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Build a call with the keys of the only shard, and run it."""
        if (layout := self._known_layout()) is not None and layout.only is not None:
            return self._runner.run(build(layout.only, *args, **kwargs))
        self._validate(lambda keys: build(keys, *args, **kwargs))
        return self._runner.run(build(self._only_shard(), *args, **kwargs))

    def _run_for_job(
        self,
        build: Callable[Concatenate[QueueKeys, JobId, P], Call[T]],
        job_id: JobId | str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Build a call with the keys of the job's shard, and run it."""
        parsed = JobId.parse(job_id)
        self._validate(lambda keys: build(keys, parsed, *args, **kwargs))
        return self._runner.run(build(self._locate_job(parsed), parsed, *args, **kwargs))

    def _run_for_lane(self, lane: LaneName, build_call: Callable[[QueueKeys], Call[T]]) -> T:
        self._validate(build_call)
        return self._runner.run(build_call(self._lane_shard(lane)))

    def _run_on_shards(self, build_call: Callable[[QueueKeys], Call[T]]) -> list[T]:
        """Run a call on every shard. If one fails, the others still get theirs before the error is raised."""
        self._validate(build_call)
        return self._run_on((self._layout()).shards, build_call)

    def _run_on(self, shards: Sequence[QueueKeys], build_call: Callable[[QueueKeys], Call[T]]) -> list[T]:
        return self._run_all([build_call(keys) for keys in shards], pipeline_size=MAX_SHARDS)

    def _run_all(self, calls: Sequence[Call[T]], *, pipeline_size: int = PIPELINE_SIZE) -> list[T]:
        """Return the verdicts in order, or raise the first error."""
        return run_or_raise(self._runner, calls, pipeline_size=pipeline_size)

    def _run_until_failure(
        self, calls: Sequence[Call[T]], *, pipeline_size: int = PIPELINE_SIZE
    ) -> list[T | EchoMQError]:
        """Return a verdict or an error per call. After a failed round trip, the unsent calls get the same error."""
        results: list[T | EchoMQError] = []
        for start in range(0, len(calls), pipeline_size):
            try:
                results += self._runner.run_all(calls[start : start + pipeline_size])
            except EchoMQError as error:  # Nothing in this round trip was sent.
                results.append(error)
            failure = select_batch_error(results[start:])
            if failure is not None and not isinstance(failure, QueueFullError):  # Other lanes may have room.
                return results + [failure] * (len(calls) - len(results))
        return results
