"""`JobFilter`, which selects jobs for listing, counting and bulk actions, and its text form.

An example of the text is `queue:mail state:dead order_id=12345`. `FilterMatcher` applies a filter to each job that a
scan has read. A `Redactor` hides secrets in jobs from operators. The matcher does not match hidden values, so that
nobody can guess a secret by searching for it.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from echomq._redaction import REDACTED, Redactor, is_sensitive
from echomq._utils.clock import from_unix_ms
from echomq._utils.parsing import parse_count, parse_duration_ms, parse_list, parse_state, parse_time
from echomq._utils.paths import get_path, parse_path
from echomq._utils.text import did_you_mean, format_duration_ms
from echomq._utils.validation import Duration, check_number, check_type, to_ms
from echomq.engine.tasks.options.job_tags import to_text
from echomq.engine.tasks.states import LISTED_STATES, SCHEDULED_STATES, JobState
from echomq.errors import DecodeError, InvalidOptionError
from echomq.features.admin.search.text import TextSearch
from echomq.features.history.record import JobRecord, error_group, last_error, summarize_error
from echomq.protocol.keys import LaneName, check_queue, lane_name
from echomq.protocol.tags import check_tags
from echomq.serialization.envelope import decode_envelope
from echomq.serialization.results import decode_stored_result
from echomq.serialization.secrets import redactor_for

_EXAMPLE: Final = 'state:retrying task:shop.charge tag:order:12345 order_id=12345 error:"timed out"'
_QUOTED: Final = r'"(?:[^"\\]|\\.)*+"'
# A word is one condition of a filter. It only contains spaces inside a quoted value, as in `error:"timed out"`.
_WORD: Final = re.compile(rf"[^\s\"]*+{_QUOTED}(?!\S)|\S+")
_TERM: Final = re.compile(rf'(?P<name>[^:=]+)(?P<operator>[:=])(?P<value>{_QUOTED}|[^"].*)')
# A condition whose value is data of a job. The group is the part that `mask_filter` keeps.
_DATA_TERM: Final = re.compile(r"^((?:tag|contains|error):|[^:=]+=).*", re.DOTALL)
_SAFE_TEXT: Final = re.compile(r"[A-Za-z0-9_]+")  # No encoder escapes these.
# Values such as floats and dates, which a payload may spell differently, so that a substring search could miss them.
_RESPELLED: Final = re.compile(r"true|false|null|-?(inf|nan|\d+[.e][\d.e+-]+|\d{19,})|\d+-\d+-\d+(T.*)?|.*\d:\d\d:.*")
_MAX_NEEDLES: Final = 3
_MISSING: Final = object()

# The conditions that have a single value.
_TEXTS: Final = ("task", "lane", "contains", "error", "group", "external_id", "without", "release", "worker")
_AGES: Final = ("min_age", "max_age")
_TIMES: Final = ("since", "until")
_COUNTS: Final = ("min_attempts", "max_attempts")
_SCALARS: Final = (*_TEXTS, *_AGES, *_TIMES, *_COUNTS)


_STATES: Final[Mapping[str, tuple[JobState, ...]]] = {
    **{state.value: (state,) for state in LISTED_STATES},
    "scheduled": SCHEDULED_STATES,
    "failed": (JobState.RETRYING, JobState.DEAD),
    "waiting": (JobState.PENDING,),
    "running": (JobState.ACTIVE,),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class JobFilter:
    """Selects the jobs that meet all of its conditions. An empty filter selects every job.

    Methods that take a filter also accept its text, which `parse` describes and `str()` returns.

    Redacted values and arguments above 1 MiB never match, although the time that a search takes may still let someone
    guess a redacted value. Arguments without a name form a list called `*`, as in `*.0=7`.

    An erasure ignores letter case in `args`, `contains` and `error`, and `contains` covers more data. See `Bulk.erase`.

    Attributes:
        queues: Any of these queues. By default, all registered ones.
        states: Any of these `JobState` values. `failed` stands for retrying and dead, and the protocol's `scheduled`
            for delayed, retrying, sleeping and awaiting.
        task: The task name.
        lane: The lane name.
        tags: All of these tags. They are indexed, whereas the other conditions need a scan.
        args: Argument values by path, such as `{"order.id": 7}`. Values are compared as text, so 7 also matches "7". A
            list matches if one of its items does.
        without: The name of an argument that the job was enqueued without. Defaults are not stored.
        contains: Case-sensitive text within an argument, a header, the result or the error of any recorded attempt.
        error: Case-sensitive text in the job's last error, which includes the exception class and the traceback.
        group: The `key` of an `ErrorGroup`.
        external_id: The id of a Celery task, which its retries share.
        release: The release label of the last recorded attempt.
        worker: The name, host or `host:pid` of a worker on which any recorded attempt has completed or failed.
        min_age: Only jobs that finished at least this long ago, in seconds or as a timedelta.
        max_age: Only jobs that finished at most this long ago. For unfinished jobs, ages count from the enqueue.
        since: Only jobs that finished, or else were enqueued, at or after this time. It needs a time zone.
        until: Only jobs that finished, or else were enqueued, at or before this time.
        min_attempts: Only jobs that have started at least this many attempts.
        max_attempts: Only jobs that have started at most this many.

    Raises:
        ValidationError: A condition is invalid or names an argument whose value is hidden, or a range is reversed,
            as when `since` is later than `until`.
    """

    queues: Sequence[str] = ()
    states: Sequence[JobState | str] = ()
    task: str | None = None
    lane: LaneName | None = None
    tags: Sequence[str] = ()
    args: Mapping[str, object] = field(default_factory=dict, hash=False)
    without: str | None = None
    contains: str | None = None
    error: str | None = None
    group: str | None = None
    external_id: str | None = None
    release: str | None = None
    worker: str | None = None
    min_age: Duration | None = None
    max_age: Duration | None = None
    since: datetime | None = None
    until: datetime | None = None
    min_attempts: int | None = None
    max_attempts: int | None = None

    def __post_init__(self) -> None:
        store = partial(object.__setattr__, self)
        store("queues", tuple(sorted({*_check_each("queues", self.queues, check_queue)})))
        states = {state for found in _check_each("states", self.states, _parse_state) for state in found}
        store("states", tuple(state for state in LISTED_STATES if state in states))
        store("tags", check_tags(self.tags))
        store("args", _check_arguments(self.args))
        # A string is not validated, because other implementations of the protocol allow more lane names.
        if self.lane is not None and type(self.lane) is not str:
            store("lane", lane_name(self.lane))
        for name in _TEXTS:
            if (value := getattr(self, name)) is not None and not (isinstance(value, str) and value):
                raise InvalidOptionError(name, value, "a non-empty string or None")
        for name in _AGES:
            if (value := getattr(self, name)) is not None:
                store(name, to_ms(name, value) / 1000)
        for name in _TIMES:
            store(name, _check_time(name, getattr(self, name)))
        for name in _COUNTS:
            if (value := getattr(self, name)) is not None:
                store(name, check_number(name, value))
        for lower, upper in (_AGES, _TIMES, _COUNTS):
            _check_range(self, lower, upper)

    @classmethod
    def parse(cls, text: "str | JobFilter") -> "JobFilter":
        """Parse conditions such as `queue:mail state:retrying,dead order_id=12345 error:"timed out" max_age:1h`.

        `name=value` compares an argument. `name:value` sets the attribute of that name, with `queue`, `state` and `tag`
        in the singular. Those three can be repeated. Put a value in double quotes if it contains spaces.
        An age needs a unit. A time is in ISO 8601 and needs a zone, as in `since:2027-03-27T14:05Z`. A date alone is a
        whole day in UTC, so `since:2027-03-27 until:2027-03-27` selects that day.

        Raises:
            ValidationError: The text is not a valid filter.
        """
        if isinstance(text, JobFilter):
            return text
        check_type("the filter", text, str, f"a JobFilter or text such as `{_EXAMPLE}`")
        lists: dict[str, Any] = {"queues": [], "states": [], "tags": []}
        arguments: dict[str, Any] = {}
        others: dict[str, Any] = {}
        for name, operator, value in map(_split_term, _WORD.findall(text)):
            if operator == ":" and f"{name}s" in lists:
                lists[f"{name}s"] += [value] if name == "tag" else parse_list(name, [value])
                continue
            target = arguments if operator == "=" else others
            if name in target:
                raise InvalidOptionError("the filter", text, f"one with a single condition on {name}")
            target[name] = value if operator == "=" else _parse_value(name, value)
        return cls(args=arguments, **lists, **others)

    def __str__(self) -> str:
        terms = [f"queue:{','.join(self.queues)}"] if self.queues else []
        terms += [f"state:{','.join(self.states)}"] if self.states else []
        terms += (f"tag:{tag}" for tag in self.tags)
        terms += (f"{path}={_quote(str(value))}" for path, value in self.args.items())
        for name in _SCALARS:
            if (value := getattr(self, name)) is not None:
                terms.append(f"{name}:{_quote(_format_value(name, value))}")
        return " ".join(terms)


def has_ages(job_filter: JobFilter) -> bool:
    """Return whether the period that a filter selects moves with the clock."""
    return job_filter.min_age is not None or job_filter.max_age is not None


def fix_window(job_filter: JobFilter, now_ms: int) -> JobFilter:
    """Replace a filter's ages with the clock times that they stand for. The window ends at `now_ms` at the latest.

    If the ages do not overlap the filter's own clock times, there is no window, and the filter is returned unchanged.
    """
    if not has_ages(job_filter):
        return job_filter

    def ago(age: Duration | None) -> datetime | None:
        return None if age is None else from_unix_ms(max(now_ms - to_ms("age", age), 0))

    since = max(filter(None, (job_filter.since, ago(job_filter.max_age))), default=None)
    until = min(filter(None, (job_filter.until, ago(job_filter.min_age or 0))), default=None)
    if since and until and since > until:
        return job_filter
    return replace(job_filter, min_age=None, max_age=None, since=since, until=until)


def mask_filter(text: str) -> str:
    """Return the text of a filter without the values that are data of jobs, as in `lane:acme email=…`."""
    return " ".join(_DATA_TERM.sub(r"\1…", word) for word in _WORD.findall(text))


def _quote(text: str) -> str:
    """Return a value as it is written in the text of a filter."""
    return text if re.fullmatch(r'[^\s"]+', text) else json.dumps(text, ensure_ascii=False)


def _format_value(name: str, value: Any) -> str:
    if isinstance(value, datetime):
        return value.replace(tzinfo=None).isoformat(timespec="microseconds").rstrip("0").removesuffix(".") + "Z"
    return format_duration_ms(to_ms(name, value)) if name in _AGES else str(value)


def _split_term(word: str) -> tuple[str, str, str]:
    if term := _TERM.fullmatch(word):
        name, operator, value = term.groups()
        with suppress(ValueError):
            # A phone's keyboard capitalizes the first word. The case of an argument's name matters.
            name = name.lower() if operator == ":" else name
            return name, operator, json.loads(value, strict=False) if value.startswith('"') else value
    expected = f"written as name:value or argument=value, as in `{_EXAMPLE}`"
    hint = "Put `task:` before the name of a task, or `contains:` before any other text."
    raise InvalidOptionError("a condition", word, expected, hint=hint)


def _parse_value(name: str, value: str) -> object:
    if name not in _SCALARS:
        names = ("queue", "state", "tag", *_SCALARS)
        hint = f"For a tag, write `tag:{name}:{value}`, and for an argument, `{name}={value}`."
        hint = f"{did_you_mean(name, names)} {hint}".lstrip()
        raise InvalidOptionError("the name of a condition", name, f"one of {', '.join(names)}", hint=hint)
    if name in _AGES:
        return parse_duration_ms(name, value, needs_unit=True) / 1000
    if name in _TIMES:
        return parse_time(name, value, end_of_day=name == "until")
    return parse_count(name, value) if name in _COUNTS else value


def _check_time(name: str, value: object) -> datetime | None:
    if value is None:
        return None
    if isinstance(value, datetime) and value.utcoffset() is not None:
        with suppress(OverflowError):
            return value.astimezone(UTC)
    raise InvalidOptionError(name, value, "a datetime with a time zone, such as datetime.now(UTC)")


def _check_range(job_filter: JobFilter, lower: str, upper: str) -> None:
    start, end = getattr(job_filter, lower), getattr(job_filter, upper)
    if start is not None and end is not None and start > end:
        expected = f"{'no later than' if lower in _TIMES else 'at most'} {upper} ({_format_value(upper, end)})"
        hint = "No job can match both. Are the two values swapped?"
        raise InvalidOptionError(lower, _format_value(lower, start), expected, hint=hint)


def _parse_state(name: str) -> tuple[JobState, ...]:
    return _STATES[parse_state("state", str(name), _STATES)]


def _check_each[T](name: str, values: Iterable[str], check: Callable[[str], T]) -> list[T]:
    if isinstance(values, str) or not isinstance(values, Iterable):
        raise InvalidOptionError(name, values, f"a list, such as {['mail' if name == 'queues' else 'dead']}")
    return [check(value) for value in values]


def _check_arguments(arguments: Mapping[str, object]) -> dict[str, str]:
    check_type("args", arguments, Mapping, 'a mapping such as {"order_id": 12345}')
    texts = {}
    for path, value in arguments.items():
        if any(is_sensitive(name, is_number=str(value).isdigit()) for name in parse_path(path)):
            hint = "Its name suggests a secret, and hidden values cannot be searched."
            raise InvalidOptionError("the argument", path, "one that is shown, as in order_id=12345", hint=hint)
        if (text := to_text(value)) is None:
            raise InvalidOptionError(f"args[{path!r}]", value, 'a single value, as in {"order.id": 12345}')
        texts[path] = text
    return texts


class Content(NamedTuple):
    """A value of a job that its `JobRecord` lacks. `name` is what a redactor's hook calls it, such as `output`."""

    name: str
    value: object


class FilterMatcher:
    """Applies a filter, except for its queues, at the Unix time `now_ms`. It only sees what `redactor` allows.

    Attributes:
        contains: The search for the filter's `contains`, if it has that condition.
        needles: Substrings with which the server rules out uncompressed payloads without decoding them. Each pair is a
            value's JSON and msgpack spelling, and a matching payload contains at least one spelling of every pair.
            The pair `(b"", text)` instead means that a matching payload lacks `text`.
    """

    def __init__(self, job_filter: JobFilter, *, now_ms: int, redactor: Redactor) -> None:
        self.filter = job_filter
        self._redactor = redactor
        search = partial(TextSearch, is_loose=redactor.is_for_erasure)
        self._arguments = [(parse_path(path), search(str(value))) for path, value in job_filter.args.items()]
        self.contains = None if job_filter.contains is None else search(job_filter.contains)
        self._error = None if job_filter.error is None else search(job_filter.error)
        min_age, max_age = job_filter.min_age, job_filter.max_age
        self._latest_s = math.inf if min_age is None else (now_ms - to_ms("min_age", min_age)) / 1000
        self._earliest_s = -math.inf if max_age is None else (now_ms - to_ms("max_age", max_age)) / 1000
        if job_filter.since is not None:
            self._earliest_s = max(self._earliest_s, job_filter.since.timestamp())
        if job_filter.until is not None:
            self._latest_s = min(self._latest_s, job_filter.until.timestamp())
        values = () if redactor.is_for_erasure else job_filter.args.values()  # The server only finds exact text.
        texts = [*map(str, values), job_filter.external_id, job_filter.task]
        self.needles = [pair for text in texts if text for pair in _find_needles(text)]
        if job_filter.without and _SAFE_TEXT.fullmatch(job_filter.without):
            self.needles.append((b"", f'"{job_filter.without}":'.encode()))

    def may_match(self, task: str, payload: bytes | None) -> bool:
        """Return False if a completed job can be ruled out without decoding. The history may lack its payload."""
        if task and self.filter.task not in (None, task):
            return False
        # A payload that mentions zlib may be compressed, which would hide the needles.
        return not payload or b"zlib" in payload or all(a in payload or b in payload for a, b in self.needles)

    def matches(self, job: JobRecord, contents: Sequence[Content] = ()) -> bool:
        """Return whether a job meets the conditions. The condition `contains` also searches `contents`."""
        wanted = self.filter
        max_attempts = math.inf if wanted.max_attempts is None else wanted.max_attempts
        moment = job.finished_at or job.enqueued_at
        return (
            (not wanted.states or job.state in wanted.states)
            and wanted.task in (None, job.task)
            and wanted.lane in (None, job.lane)
            and (wanted.min_attempts or 0) <= job.attempt_count <= max_attempts
            and self._earliest_s <= (moment.timestamp() if moment else 0) <= self._latest_s
            and (wanted.release is None or any(wanted.release == last.release for last in job.attempts[-1:]))
            and (wanted.worker is None or _has_run_on(job, wanted.worker))
            and (not wanted.tags or self._has_tags(job))
            and (wanted.external_id is None or wanted.external_id == job.external_id)
            and (wanted.group is None or wanted.group == error_group(job.task, summarize_error(job, self._redactor)))
            and (self._error is None or self._has_error(job, self._error))
            and (wanted.without is None or self._lacks_argument(job, wanted.without))
            and (not self._arguments or self._has_arguments(job))
            and (self.contains is None or self._contains(job, self.contains, contents))
        )

    def _contains(self, job: JobRecord, search: TextSearch, contents: Sequence[Content]) -> bool:
        """Search the raw values first, which rules out most jobs, and then only what the redactor shows of them."""
        arguments, headers, results = job.display_arguments or {}, job.headers, _decode_results(job)
        errors = [job.error, *(attempt.error for attempt in job.attempts)]
        raw = [arguments, headers, results, errors, [content.value for content in contents]]
        if not search.is_in(raw):
            return False
        # An erasure has to find the jobs that contain a secret too, but only if the filter has whole words of it.
        if self._redactor.is_for_erasure and search.is_whole_in(raw):
            return True
        redactor, task = redactor_for(job.payload, self._redactor), job.task
        shown = [redactor.value(task, "result", result) for result in results]
        shown += [redactor.value(task, name, value) for name, value in contents]
        shown += [redactor.text(task, "error", error) for error in errors]
        return search.is_in([*shown, redactor.arguments(task, arguments), redactor(task, headers)])

    def _has_tags(self, job: JobRecord) -> bool:
        # Tags are stored in the payload. Without a payload, only the first tag is known, whose index led to the job.
        return {*self.filter.tags} <= {*(self.filter.tags[:1] if job.payload is None else job.tags)}

    def _has_error(self, job: JobRecord, search: TextSearch) -> bool:
        error = last_error(job)
        return search.is_in_text(error) and search.is_in_text(
            redactor_for(job.payload, self._redactor).text(job.task, "error", error)
        )

    def _lacks_argument(self, job: JobRecord, name: str) -> bool:
        return (arguments := job.display_arguments) is not None and name not in arguments

    def _has_arguments(self, job: JobRecord) -> bool:
        arguments = job.display_arguments or {}
        return self._are_equal(arguments) and self._are_equal(
            redactor_for(job.payload, self._redactor).arguments(job.task, arguments)
        )

    def _are_equal(self, arguments: Mapping[str, object]) -> bool:
        for path, search in self._arguments:
            value = get_path(arguments, path, _MISSING)
            items = value if isinstance(value, list | tuple | set | frozenset) else [value]
            if value is _MISSING or search.equals(REDACTED) or not any(map(search.equals, items)):
                return False
        return True


def _decode_results(job: JobRecord) -> list[object]:
    """Return a job's result, and that of the previous node if its workflow has put it into the payload."""
    encoded, results = [job.result], []
    with suppress(DecodeError):
        if link := decode_envelope(job.payload)[0].workflow:
            encoded += map(bytes, link.previous or ())
    for result in filter(None, encoded):
        with suppress(DecodeError):
            results.append(decode_stored_result(result))
    return results


def _has_run_on(job: JobRecord, worker: str) -> bool:
    return any(worker in (each.worker_name, each.worker, each.worker.rpartition(":")[0]) for each in job.attempts)


def _find_needles(text: str) -> list[tuple[bytes, bytes]]:
    """Return the substrings that a payload with this value must contain, for `FilterMatcher.needles`."""
    if _RESPELLED.fullmatch(text):
        return []
    if re.fullmatch("-?[0-9]+", text):
        packed = msgspec.msgpack.encode(int(text))
        return [(text.encode(), packed[1:] or packed)]  # Without the type, which depends on the encoder.
    runs = sorted(_SAFE_TEXT.findall(text), key=len, reverse=True)[:_MAX_NEEDLES]
    return [(run.encode(), run.encode()) for run in runs]
