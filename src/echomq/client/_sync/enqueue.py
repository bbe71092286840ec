# Generated from ../_async/enqueue.py by tools/generate_sync.py. Do not edit.
"""How jobs come into a queue: the protocol face for asyncio.

`blocking_jobs/admission.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar, cast

from msgspec.structs import replace

from echomq.client._sync.base import Minting
from echomq.errors import EchoMQError, PartialEnqueueError
from echomq.protocol.call import Call
from echomq.protocol.ids import JobId
from echomq.protocol.limits import check_size, check_sizes, is_outcome_unknown, select_batch_error, split_batches
from echomq.protocol.records import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.transitions.enqueue import enqueue, enqueue_at, enqueue_in, enqueue_many, enqueue_uniform, genqueue

__all__ = ["Admission"]

A = TypeVar("A")

# How often a job is minted anew when its fresh id exists already. Each time another node number is leased, so a second
# collision is next to impossible, and more mean a deployment that breaks what ids rest on.
_COLLISIONS_MAX = 8


class Admission(Minting):
    """What admits jobs."""

    def enqueue(
        self,
        payload: bytes,
        *,
        lane: str | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
    ) -> Enqueued | Duplicate:
        """Admit a job that is ready to run, under `job_id` or a new id (protocol 4.1, 4.16.1).

        With `lane` it waits in that lane, and lanes are served in turns; else it waits in the flat set, which has turns
        as one lane more. Repeating with the same `job_id` is safe until it has completed: the answer is then `Duplicate`,
        a success, and the job stays in the lane where it is. Without `job_id` the answer is never `Duplicate`: a fresh id
        that exists already was minted twice, and another is minted. `max_attempts` is the job's own cap; without it the
        worker's applies. Raises `InvalidNameError` for what is no name of a lane.
        """
        check_size("payload", payload, self._max_payload_bytes)
        new = self._node_lease().try_mint() or self.mint() if job_id is None else JobId.parse(job_id)
        answer = self._executor.run(self._ready(new, payload, lane, max_attempts))
        if job_id is not None or type(answer) is Enqueued:
            return answer
        return self._admit_anew(new, lambda other: self._ready(other, payload, lane, max_attempts), answer)

    def enqueue_at(
        self,
        payload: bytes,
        *,
        at_ms: int,
        lane: str | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
    ) -> Scheduled | Duplicate:
        """Admit a job that is due at an instant, in Unix ms; a past one is due at once (protocol 4.2).

        With `lane` it goes into that lane when it is due (ours).
        """
        check_size("payload", payload, self._max_payload_bytes)
        return self._admit(
            job_id, lambda new: enqueue_at(self._keys, new, payload, at_ms=at_ms, lane=lane, max_attempts=max_attempts)
        )

    def enqueue_in(
        self,
        payload: bytes,
        *,
        delay_ms: int,
        lane: str | None = None,
        job_id: JobId | str | None = None,
        max_attempts: int | None = None,
    ) -> Scheduled | Duplicate:
        """Admit a job that is due after a delay, in ms on the server's clock (protocol 4.2).

        With `lane` it goes into that lane when it is due (ours).
        """
        check_size("payload", payload, self._max_payload_bytes)
        return self._admit(
            job_id,
            lambda new: enqueue_in(self._keys, new, payload, delay_ms=delay_ms, lane=lane, max_attempts=max_attempts),
        )

    def enqueue_many(
        self, jobs: Iterable[bytes | NewJob], *, lane: str | None = None, max_attempts: int | None = None
    ) -> list[Enqueued | Duplicate]:
        """Admit many jobs and return one answer for each, in order (ours).

        An item is a payload, which gets a new id, `lane` and `max_attempts`; or a `NewJob`, which says all of that
        itself, so that one call can fill many lanes. Up to 1000 jobs or 4 MiB are one atomic step; the steps of a call
        go out together. All items are checked before the first is sent. When a step fails and no job was admitted its
        exception is raised; when some were, or may have been, `PartialEnqueueError`: its `answers` are those so far, and its
        `rest` are the others, as `NewJob`s to repeat the call with.
        """
        items = list(jobs)
        if {*map(type, items)} == {bytes}:
            return self._admit_payloads(cast("list[bytes]", items), lane, max_attempts)
        minted = {at for at, item in enumerate(items) if not isinstance(item, NewJob)}
        ids = iter(self.mint_many(len(minted)))
        new = [item if isinstance(item, NewJob) else NewJob(next(ids), item, max_attempts, lane) for item in items]
        check_sizes("payload", [one.payload for one in new], self._max_payload_bytes)
        calls = [enqueue_many(self._keys, batch) for batch in split_batches(new, _payload_bytes)]
        answers = self._admit_steps(calls, lambda: new)
        again = [at for at, answer in enumerate(answers) if at in minted and isinstance(answer, Duplicate)]
        return self._admit_again(answers, {at: new[at] for at in again}) if again else answers

    def _admit_payloads(
        self, payloads: list[bytes], lane: str | None, max_attempts: int | None
    ) -> list[Enqueued | Duplicate]:
        """Admit jobs that differ in their payloads only."""
        check_sizes("payload", payloads, self._max_payload_bytes)
        ids = self.mint_many(len(payloads))
        calls, start = [], 0
        for batch in split_batches(payloads, len):
            some = ids[start : start + len(batch)]
            calls.append(enqueue_uniform(self._keys, some, batch, max_attempts=max_attempts, lane=lane))
            start += len(batch)
        answers = self._admit_steps(
            calls, lambda: [NewJob(*each, max_attempts, lane) for each in zip(ids, payloads, strict=True)]
        )
        again = [at for at, answer in enumerate(answers) if type(answer) is Duplicate]
        if not again:
            return answers
        return self._admit_again(answers, {at: NewJob(ids[at], payloads[at], max_attempts, lane) for at in again})

    def _admit_steps(
        self, calls: Sequence[Call[tuple[Enqueued | Duplicate, ...]]], new: Callable[[], list[NewJob]]
    ) -> list[Enqueued | Duplicate]:
        """Admit jobs in steps and return the answer for each. `new` gives all of them, should a step fail."""
        told = self._run_until_failure(calls)
        failure = select_batch_error(told)
        if failure is None:
            return [answer for some in cast("list[tuple[Enqueued | Duplicate, ...]]", told) for answer in some]
        jobs = new()
        answers: list[Enqueued | Duplicate | None] = []
        for some, answer in zip(split_batches(jobs, _payload_bytes), told, strict=True):
            answers += [None] * len(some) if isinstance(answer, EchoMQError) else answer
        if not any(answers) and not is_outcome_unknown(failure):
            raise failure
        rest = [one for one, answer in zip(jobs, answers, strict=True) if answer is None]
        raise PartialEnqueueError(answers, rest, failure) from failure

    def _admit_again(self, answers: list[Enqueued | Duplicate], twice: dict[int, NewJob]) -> list[Enqueued | Duplicate]:
        """Return the answers with others for these jobs, by place, whose fresh ids were minted twice."""
        for _ in range(_COLLISIONS_MAX):
            for at, one in twice.items():
                twice[at] = replace(one, job_id=self._mint_after_collision(one.job_id))
            calls = [enqueue_many(self._keys, batch) for batch in split_batches(list(twice.values()), _payload_bytes)]
            for at, answer in zip(twice, [each for some in self._run_all(calls) for each in some], strict=True):
                answers[at] = answer
            twice = {at: one for at, one in twice.items() if isinstance(answers[at], Duplicate)}
            if not twice:
                break
        return answers

    def _ready(
        self, job_id: JobId, payload: bytes, lane: str | None, max_attempts: int | None
    ) -> Call[Enqueued | Duplicate]:
        if lane is None:
            return enqueue(self._keys, job_id, payload, max_attempts=max_attempts)
        return genqueue(self._keys, job_id, payload, lane=lane, max_attempts=max_attempts)

    def _admit(self, job_id: JobId | str | None, call_for: Callable[[JobId], Call[A]]) -> A:
        """Admit under the id given, or under a new one: then "duplicate" means that the id was minted twice."""
        new = self.mint() if job_id is None else JobId.parse(job_id)
        answer = self._executor.run(call_for(new))
        return answer if job_id is not None else self._admit_anew(new, call_for, answer)

    def _admit_anew(self, job_id: JobId, call_for: Callable[[JobId], Call[A]], answer: A) -> A:
        """Admit under other ids while the answer says that the new id was minted twice."""
        for _ in range(_COLLISIONS_MAX):
            if not isinstance(answer, Duplicate):
                break
            job_id = self._mint_after_collision(job_id)
            answer = self._executor.run(call_for(job_id))
        return answer


def _payload_bytes(new: NewJob) -> int:
    return len(new.payload)
