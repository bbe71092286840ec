"""Search the data of jobs that only an erasure's `contains:` covers: steps, signals, progress, output and tags.

A `JobRecord` lacks most of this data, so it takes further requests. Only the values that have the text are kept, for
`FilterMatcher.matches`, which also checks whether the operator may search for that text.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Any, Final

from echomq._utils.errors import WrongTypeError
from echomq.engine.session.runner_aio import AsyncCallRunner
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.states import JobState
from echomq.errors import DecodeError, EchoMQError, ProtocolError
from echomq.features.admin.search.filters import Content
from echomq.features.history.lookup_aio import search_history
from echomq.features.history.record import JobRecord, is_tombstone, stored_report, stored_steps
from echomq.protocol import Absent, Finished
from echomq.protocol.call import Call
from echomq.protocol.erasure.calls import read_stored
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.output.calls import read_output
from echomq.protocol.output.records import LOG, OutputPage, StoredChunk
from echomq.protocol.queries.calls import get_job, get_tombstone
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.results.calls import get_result
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.steps.records import parse_journal
from echomq.serialization.history import decode_journal
from echomq.serialization.results import decode_stored_result

_JOBS_AT_ONCE: Final = 100
# A job keeps 1 MiB of output, which is fewer pages than this. The limit is for a running job that keeps adding more.
_MAX_OUTPUT_PAGES: Final = 200


class AsyncContentSearch:
    """The search of one erasure. `has_text` tells whether a value has the text.

    Attributes:
        outputs: The shard and the matching output of each job whose output has the text.
    """

    def __init__(self, runner: AsyncCallRunner, has_text: Callable[[object], bool]) -> None:
        self._runner = runner
        self._has_text = has_text
        self.outputs: dict[JobId, tuple[QueueKeys, list[Content]]] = {}

    async def search_outputs(self, keys: QueueKeys) -> None:
        """Add a shard's matches to `outputs`. Output can outlast every other trace of its job, so all of it is read."""
        start = None
        while start != 0:
            start, items = await self._runner.run(read_stored(keys, "outputs:sizes", start or 0))
            for ids in batched((JobId.from_server(item[0]) for item in items), _JOBS_AT_ONCE, strict=False):
                pages = await self._read([read_output(keys, job_id) for job_id in ids])
                streams = [await self._read_rest(keys, *pair) for pair in zip(ids, pages, strict=True)]
                found = await AsyncWaits.for_call(partial(self._select, map(_list_output, streams)))
                self.outputs |= {job_id: (keys, each) for job_id, each in zip(ids, found, strict=True) if each}

    async def search(self, jobs: Sequence[tuple[QueueKeys, JobRecord]]) -> list[list[Content]]:
        """Return the values of each job that have the text. Call `search_outputs` first."""
        found: list[list[Content]] = []
        for batch in batched(jobs, _JOBS_AT_ONCE, strict=False):
            calls = {job.job_id: call for keys, job in batch if (call := _read_stored(keys, job))}
            stored = dict(zip(calls, await self._read([*calls.values()]), strict=True))
            current: dict[JobId, JobRecord] = {}
            for keys in {keys for keys, _ in batch}:  # A job that has completed meanwhile has its steps in the history.
                gone = {job.job_id for shard, job in batch if shard is keys and type(stored.get(job.job_id)) is Absent}
                current |= await search_history(self._runner, keys, gone)
            contents = (_list_contents(current.get(job.job_id, job), stored.get(job.job_id)) for _, job in batch)
            found += await AsyncWaits.for_call(partial(self._select, contents))
        for (_, job), matches in zip(jobs, found, strict=True):
            matches.extend(self.outputs[job.job_id][1] if job.job_id in self.outputs else ())
        return found

    async def _read(self, calls: Sequence[Call[Any]]) -> list[Any]:
        """Return the verdicts, with an error in place of corrupt data, which the search for rows reports."""
        verdicts = await self._runner.run_all(calls) if calls else []
        for verdict in verdicts:
            if isinstance(verdict, EchoMQError) and not isinstance(verdict, WrongTypeError | ProtocolError):
                raise verdict
        return verdicts

    async def _read_rest(self, keys: QueueKeys, job_id: JobId, page: object) -> list[StoredChunk]:
        """Return all chunks of a job, given their first page."""
        chunks: list[StoredChunk] = []
        for _ in range(_MAX_OUTPUT_PAGES):
            chunks += (added := page.chunks if isinstance(page, OutputPage) else ())
            if len(added) < MAX_BATCH_SIZE:
                break
            page = await self._runner.run(read_output(keys, job_id, after=added[-1].cursor))
        return chunks

    def _select(self, jobs: Iterable[Iterable[Content]]) -> list[list[Content]]:
        return [[content for content in contents if self._has_text(content.value)] for contents in jobs]


def _read_stored(keys: QueueKeys, job: JobRecord) -> Call[Any] | None:
    """Return the call that reads what a record lacks. The history leaves out some results, such as large ones."""
    if job.state is JobState.COMPLETED:
        return get_result(keys, job.job_id) if job.result is None else None
    return get_tombstone(keys, job.job_id) if is_tombstone(job) else get_job(keys, job.job_id)


def _list_contents(job: JobRecord, stored: object) -> Iterator[Content]:
    """Yield what a job has besides its output, given the verdict of `_read_stored`."""
    encoded = [("progress", stored_report(job))]
    if isinstance(stored, StoredJob):
        journal = parse_journal(stored.extra)
        encoded += [("progress", stored.progress), ("checkpoint", stored.checkpoint)]
    else:
        journal = decode_journal(stored_steps(job))
        encoded += [("progress", stored.progress), ("result", stored.result)] if isinstance(stored, Finished) else []
    for record in (*journal.steps, *journal.signals):
        yield Content("step", record.subject)
        encoded.append((record.subject, record.value))
    yield from (Content(name, _decode(data)) for name, data in encoded if data)
    yield from (Content("tag", tag) for tag in job.tags)


def _list_output(chunks: Iterable[StoredChunk]) -> Iterator[Content]:
    """Yield each chunk, even one that a retry has superseded, and the text that a stream of tokens adds up to."""
    texts = defaultdict[tuple[str, int], list[str]](list)
    for chunk in chunks:
        yield Content(LOG if chunk.type == LOG else "output", value := _decode(chunk.data))
        if chunk.type != LOG and isinstance(value, str):
            texts[chunk.type, chunk.part].append(value)
    yield from (Content("output", "".join(tokens)) for tokens in texts.values() if len(tokens) > 1)


def _decode(data: bytes) -> object:
    try:
        return decode_stored_result(data)
    except DecodeError:  # It is plain text, or too large to decode.
        return data.decode(errors="replace")
