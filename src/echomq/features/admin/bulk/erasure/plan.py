"""What an erasure has found, and how it rewrites the audit log. No I/O.

An *erasure* (`Bulk.erase`) deletes the data of some jobs wherever it is stored. A read-only survey first fills an
`ErasurePlan`, so that the operator can confirm it, and `erase_planned` then carries it out. The plan also counts
*gaps*: data that the erasure cannot reach, and reports in notes.

The *history* stores a shard's completed jobs in numbered batches. The *tag index* has a member `<tags> <job id>` for
each tagged job.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from echomq._utils.text import pluralize
from echomq.engine.tasks.batch import ITEM_PARAMETER
from echomq.engine.tasks.options.job_tags import to_text
from echomq.errors import DecodeError, ValidationError
from echomq.features.admin.search.filters import JobFilter, mask_filter
from echomq.features.admin.search.text import TextSearch
from echomq.features.audit.entries import AuditEntry
from echomq.features.history.record import JobRecord
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.states import StoredState
from echomq.serialization.encryption import NO_OWNER, Keyring
from echomq.serialization.results import decode_stored_result
from echomq.serialization.secrets import list_parts

# The audit log cuts values to this length, so it cannot contain a longer value in full.
_MAX_AUDITED_LENGTH: Final = 150
# Shorter values occur everywhere. Of a longer value, only the start is searched for.
_MIN_QUOTE_LENGTH: Final = 4
_MAX_QUOTE_LENGTH: Final = 200
_MAX_QUOTES: Final = 100_000
_MAX_NAMED_JOBS: Final = 20
_WORD: Final = re.compile(r"\w+")
_GAPS: Final = {
    "unreadable": "The arguments of {jobs} could not be searched, because they are not recorded, too large or encrypted"
    " with a missing key.",
    "unrecorded": "The history has no record of {jobs} that completed, so this filter can miss their results and"
    " output. Those expire after their result_ttl, or you can erase them by id.",
    "unlisted": "The history may have records whose index was evicted. Finding them requires SCAN, so erase again with"
    " the admin role.",
    "unscanned": "A job that changed its state during the search may have been missed. Ruling that out requires SCAN,"
    " so erase again with the admin role.",
    "corrupt": "The search could not read {jobs} whose stored data is corrupt. Use `echomq job remove` for those.",
    "notices": "The arguments of {jobs} that had been deleted wait for an on_discard hook, and this filter cannot"
    " select them. A worker deletes them when it runs the hook.",
    "siblings": "Their workflows keep {jobs} that did not match, and may have received their results.",
    "celery": "Celery's result backend may have the results of {jobs}. Delete them with AsyncResult(id).forget().",
    "outbox": "The outbox in your database has {rows} waiting. Erase again once they are relayed.",
}
_ELSEWHERE: Final = "Erasure does not reach your database, including its outbox, or logs and backups."
_QUOTED: Final = "Data of the erased jobs may remain in {jobs} that did not match. Check, and erase by id: {ids}."
_BATCHES: Final = (
    "A batch task runs several jobs in one call, so the errors, results, progress and output of other jobs of {tasks}"
    " can quote the erased data. Search for it with contains:."
)
_ENQUEUED: Final = "The jobs that an erased job has enqueued are only erased if they match too."
_WITHOUT_LANE: Final = "They lack its lane if they are unique, or if the task enqueued them from a thread of its own."
_HIDDEN: Final = (
    "Only contains: searches steps and output. A hidden secret is only found if that condition has all of it."
)


class Target(NamedTuple):
    """A job to erase: the shards that may have it, and the state that it must still have, if any."""

    shards: Sequence[QueueKeys]
    state: StoredState | None = None


class Node(NamedTuple):
    """The place of a job in a workflow, which has a copy of the job's payload and outcome.

    `home` is the shard that stores the workflow. With `goes_first`, the node is erased before its job. That is the
    rule, unless the node is the only way to find the job again after an interruption.
    """

    home: QueueKeys
    workflow_id: JobId
    goes_first: bool


@dataclass(slots=True)
class ErasurePlan:
    """Everything that one erasure changes or reports.

    Attributes:
        shards: The shards of the queues that the erasure covers.
        tagged: The members of the tag index, by shard and job.
        values: The tags and short arguments of the jobs, which an operator may have typed into a filter.
        orphans: The other members of the tag index whose jobs are gone, except perhaps from the history. Nothing
            tells whether a removed or moved job would have matched, so the tags of all of them are erased.
        entries: The list entries to overwrite, each as the list's key, the entry and its replacement.
        last_entries: Like `entries`, but overwritten last, because each is the only way to find its job.
        unlisted: The shard, number and records of each batch that the history's index has lost, for example through
            eviction. No search shows these batches, so they are emptied.
        gaps: The number of items out of reach, by their key in `_GAPS`.
        schedules: The names of the schedules that would create matching jobs again.
        batch_tasks: The queue and task of the jobs whose arguments look like those of a batch task.
        quotes: The values to look for in the jobs that are not selected, by their first word.
        quoting: The jobs that are not selected, but have one of those values.
    """

    shards: list[QueueKeys] = field(default_factory=list)
    jobs: dict[JobId, Target] = field(default_factory=dict)
    nodes: dict[JobId, Node] = field(default_factory=dict)
    tagged: defaultdict[tuple[QueueKeys, JobId], set[bytes]] = field(default_factory=lambda: defaultdict(set))
    values: set[str] = field(default_factory=set)
    orphans: defaultdict[QueueKeys, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    entries: list[tuple[bytes, bytes, bytes]] = field(default_factory=list)
    last_entries: list[tuple[bytes, bytes, bytes]] = field(default_factory=list)
    unlisted: list[tuple[QueueKeys, int, bytes]] = field(default_factory=list)
    gaps: Counter[str] = field(default_factory=Counter)
    schedules: list[str] = field(default_factory=list)
    batch_tasks: set[tuple[str, str]] = field(default_factory=set)
    quotes: dict[str, set[str]] = field(default_factory=dict)
    quoting: set[JobId] = field(default_factory=set)

    def add(self, job: JobRecord, target: Target) -> None:
        """Select a job, and note its tags and argument values, which can also be stored outside the job."""
        self.jobs[job.job_id] = target
        self.gaps["celery"] += job.external_id is not None
        arguments = job.display_arguments or {}
        texts = _list_texts([tags := job.tags, arguments])
        self.values.update(text for text in texts if len(text) <= _MAX_AUDITED_LENGTH)
        self.add_quotes(_list_texts(arguments))
        if job.task and arguments.keys() == {ITEM_PARAMETER}:
            self.batch_tasks.add((job.queue, job.task))
        for keys in target.shards if tags else ():
            self.tagged[keys, job.job_id].add(" ".join([*tags, str(job.job_id)]).encode())

    def add_quotes(self, texts: Iterable[str]) -> None:
        """Note values to look for in the jobs that are not selected."""
        for text in texts:
            quote = text[:_MAX_QUOTE_LENGTH]
            if len(quote) >= _MIN_QUOTE_LENGTH and len(self.quotes) < _MAX_QUOTES and (word := _WORD.search(quote)):
                self.quotes.setdefault(word[0], set()).add(quote)

    def check_batch_job(self, job: JobRecord) -> None:
        """Note a job if its errors or its result have a value of a selected job that is not among its own arguments."""
        outcomes: list[object] = [job.error, *(attempt.error for attempt in job.attempts)]
        with suppress(DecodeError):
            outcomes.append(decode_stored_result(job.result or b""))
        if (found := self._find_quotes(outcomes)) and found - self._find_quotes(job.display_arguments):
            self.quoting.add(job.job_id)

    def check_possible_child(self, job: JobRecord) -> None:
        """Note a job if its arguments have a value of a selected job, which may therefore have enqueued it."""
        if self._find_quotes(job.display_arguments):
            self.quoting.add(job.job_id)

    def _find_quotes(self, value: object) -> set[str]:
        text = "\n".join(_list_texts(value))
        return {quote for word in {*_WORD.findall(text)} for quote in self.quotes.get(word, ()) if quote in text}

    def is_quoted_in(self, filter_text: str) -> bool:
        """Return whether the text of a filter searches for a tag or an argument of the selected jobs."""
        with suppress(ValidationError):
            return not self.values.isdisjoint(_searched_values(JobFilter.parse(filter_text)))
        return False

    def tags_of(self, keys: QueueKeys, *job_ids: JobId) -> list[bytes]:
        """Return the members that jobs have in the tag index of a shard."""
        return sorted(member for job_id in job_ids for member in self.tagged.get((keys, job_id), ()))

    def describe_gaps(self, wanted: JobFilter | None) -> tuple[str, ...]:
        """Return a note on each kind of data that the erasure cannot reach."""
        notes = [
            _GAPS[name].format(jobs=pluralize(count, "job"), rows=pluralize(count, "row"))
            for name, count in (+self.gaps).items()
        ]
        if quoting := sorted(map(str, self.quoting - self.jobs.keys())):
            ids = ", ".join(quoting[:_MAX_NAMED_JOBS]) + ", …" * (len(quoting) > _MAX_NAMED_JOBS)
            notes.insert(0, _QUOTED.format(jobs=pluralize(len(quoting), "job"), ids=ids))
        if self.batch_tasks:
            notes.append(_BATCHES.format(tasks=", ".join(sorted({task for _, task in self.batch_tasks})[:10])))
        if self.jobs:
            notes.append(f"{_ENQUEUED} {_WITHOUT_LANE}" if wanted and wanted.lane else _ENQUEUED)
        if self.schedules:
            notes.insert(
                0, f"Remove the matching schedules, which keep their arguments: {', '.join(self.schedules[:10])}."
            )
        if wanted and (wanted.contains or wanted.args or wanted.error):
            notes.append(_HIDDEN)
        return (*notes, _ELSEWHERE)


def _list_texts(value: object) -> list[str]:
    return [text for part in list_parts(value) if (text := to_text(part))]


def mentions_searched_value(text: str, wanted: JobFilter | None) -> bool:
    """Return whether something that an operator has typed has a value that an erasure searches for."""
    return any(TextSearch(value, is_loose=True).is_in_text(text) for value in _searched_values(wanted))


def _searched_values(wanted: JobFilter | None) -> list[str]:
    """Return the parts of a filter that are data of jobs."""
    values = (*wanted.tags, *wanted.args.values(), wanted.contains, wanted.error) if wanted else ()
    return [str(value) for value in values if value]


def clean_audit_entry(
    stored: bytes, entry: AuditEntry, plan: ErasurePlan, wanted: JobFilter | None, keyring: Keyring
) -> bytes:
    """Return an audit entry without the free text that concerns the erased jobs. `entry` is `stored`, decrypted.

    An entry concerns the jobs if it names one of their ids, their lane, or a value that the erasure searches for. A
    single field also does if it quotes one of `plan.values`. Such a `reason` or `key` is deleted. Such a filter
    (`jobs`, or the dashboard's `q`) is masked, so that `email=a@example.com` becomes `email=…`.
    """
    text, fields = " ".join(entry.target.values()), msgspec.json.decode(stored)
    lane = f"lane:{wanted.lane}" if wanted and wanted.lane else None
    is_related = any(word == lane or JobId.from_server(word.encode()) in plan.jobs for word in text.split())
    is_related |= mentions_searched_value(text, wanted)
    for name, value in entry.target.items():
        if name in ("reason", "key") and (is_related or value in plan.values):
            del fields["target"][name]
        elif name in ("jobs", "q") and mask_filter(value) != value and (is_related or plan.is_quoted_in(value)):
            fields["target"][name] = keyring.encrypt(mask_filter(value).encode(), b"audit", NO_OWNER).decode()
    return msgspec.json.encode(fields)
