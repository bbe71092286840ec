"""Enqueue options, and the serialized form of a job that has not been sent yet.

An enqueue passes through this module in three steps:

1. `resolve_options` validates the arguments of `task.options(...)`, and applies them on top of the task's defaults.
2. `Task` combines those options and the serialized arguments of a call in a `Message`.
3. The producer calls `Message.payload` for the bytes that the worker will decode, and `build_job` for the `NewJob`,
   which has the fields that the server acts on.

A *limiter* is the name that the jobs under one `Limit` share. A queue can be split into shards, and a job's lane, if it
has one, chooses its shard.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypedDict
from uuid import UUID

import msgspec

from echomq._failures.text import escape_error
from echomq._utils.errors import InvalidIdError, unknown_option_error
from echomq._utils.text import closest_name, did_you_mean
from echomq._utils.validation import MAX_SAFE_INTEGER, Duration, check_parameter_names, to_ms, to_unix_ms
from echomq.engine.tasks.definition import TaskDefinition, TaskOptions, timeouts_ms
from echomq.engine.tasks.options.job_tags import render_tags, template_parameters
from echomq.engine.tasks.options.limit import Limit, hash_limiter, key_parameters
from echomq.engine.tasks.options.naming import check_stored_name
from echomq.engine.tasks.options.on_commit import OnCommit, check_on_commit
from echomq.engine.tasks.options.unique import Unique, build_unique_key, check_unique, check_unique_key
from echomq.errors import InvalidArgumentsError, InvalidOptionError
from echomq.protocol import NewJob, UniqueKey
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, lane_name
from echomq.protocol.tags import MAX_TAGS, check_tags
from echomq.protocol.validation import check_max_attempts, check_priority
from echomq.serialization.credentials import may_name_credentials
from echomq.serialization.envelope import NO_TIMEOUT_MS, NodeLink, UsedFields
from echomq.serialization.values import decode_stored_arguments


class EnqueueOptions(TypedDict, total=False):
    """The keyword arguments of `Task.options`, which documents them."""

    queue: str
    lane: LaneName | None
    priority: int
    delay: Duration | None
    at: datetime | None
    job_id: JobId | str | None
    max_attempts: int
    timeout: Duration | None
    hard_timeout: Duration | None
    expires_in: Duration | None
    headers: Mapping[str, str] | None
    tags: Sequence[str] | None
    last_error: str | None
    on_commit: OnCommit
    wait_for_capacity: Duration | None
    unique: Unique | bool | None
    unique_key: str | int | UUID | None


_MAX_ERROR_LENGTH: Final = 4096
_OPTION_NAMES: Final = tuple(EnqueueOptions.__annotations__)
_CELERY_HINTS: Final = {
    "link": "Use a workflow: `chain(task.node(...), callback.node())`.",
    "link_error": "Use a workflow: `task.node(...).on_error(callback.node())`.",
}
# The options for which an error says "set it on the task". `name` is left out, because a stray `name=` is far more
# likely to be a wrong function argument than an attempt to rename the task.
_TASK_ONLY_OPTIONS: Final = frozenset(TaskOptions.__annotations__) - {*_OPTION_NAMES, "name"}


class ResolvedOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Validated enqueue options, in milliseconds.

    At most one of `delay_ms` and `at_ms` (Unix time) is set. `grace_ms` is the time from the timeout to the hard
    timeout. `timeout_ms` and `grace_ms` are set only if they override the task's values. `inherits_lane` is False once
    the task or the call has set `lane`, even to None. `tag_templates` are the task's tags, and `tags` are the call's.
    `is_id_unused` is True if the producer has minted `job_id` for this enqueue, and has yet to send it.
    """

    lane: str | None = None
    inherits_lane: bool = True
    priority: int = 0
    delay_ms: int | None = None
    at_ms: int | None = None
    job_id: JobId | None = None
    is_id_unused: bool = False
    max_attempts: int | None = None
    timeout_ms: int | None = None
    grace_ms: int | None = None
    expires_in_ms: int | None = None
    headers: Mapping[str, str] | None = None
    tags: tuple[str, ...] = ()
    tag_templates: tuple[str, ...] = ()
    last_error: str | None = None
    on_commit: OnCommit = None
    wait_for_capacity_ms: int = 0
    unique: Unique | None = None
    unique_key: str | None = None

    @property
    def effective_delay_ms(self) -> int | None:
        """The job's delay, which defaults to the debounce interval."""
        if self.unique is None or self.delay_ms is not None or self.at_ms is not None:
            return self.delay_ms
        return self.unique.debounce_ms


class Message[R](msgspec.Struct, frozen=True, gc=False):
    """A validated and serialized call to a task. Create one with `Task.message`.

    Attributes:
        definition: The task to run.
        arguments: The serialized arguments.
        options: The options to enqueue the job with.
        used_fields: The fields of the arguments that a worker must know. Internal.
        open_names: The arguments that a workflow fills in later, which are stored as null until then. Internal.
    """

    definition: TaskDefinition
    arguments: bytes
    options: ResolvedOptions
    used_fields: UsedFields = ()
    open_names: tuple[str, ...] = ()

    def expires_at(self, now_ms: int) -> int | None:
        """Return the job's expiry time in Unix milliseconds, given the server time, or None if it does not expire."""
        options = self.options
        if options.expires_in_ms is None:
            return None
        due_ms = now_ms + (options.effective_delay_ms or 0) if options.at_ms is None else max(options.at_ms, now_ms)
        return min(due_ms + options.expires_in_ms, MAX_SAFE_INTEGER)

    def unique_key(self) -> UniqueKey | None:
        """Return the key that equivalent jobs share, or None if the job is not unique."""
        options, definition = self.options, self.definition
        if (unique := options.unique) is None:
            return None
        if definition.aliases and definition.wrapped is None:  # A Django task also has aliases for its backends.
            check_stored_name(definition.name, definition.aliases, "Unique", unique.name)
        if options.unique_key is not None:
            return build_unique_key(unique, definition.name, options.lane, options.unique_key, definition.get_keyring())
        codec = definition.schema.codec
        check_parameter_names("by", unique.by or (), definition.name, codec.names)
        identity = codec.canonicalize(self.arguments, unique.by, definition.normalize_key)
        return build_unique_key(unique, definition.name, options.lane, identity, definition.get_keyring())

    def payload(
        self, *, expires_at: int | None = None, expires_in_ms: int | None = None, workflow: NodeLink | None = None
    ) -> bytes:
        """Return the job's payload: the task name, the arguments, and the options that the worker needs.

        Args:
            expires_at: The result of `expires_at()`.
            expires_in_ms: For the job of a schedule, the expiry relative to the time for which the schedule fires.
            workflow: For a node of a workflow, the link to that workflow.
        """
        options = self.options
        writer = self.definition.writer
        # These are limits on the job's time and attempts, and are unrelated to the task's `Limit`.
        has_limits = expires_at is not None or options.timeout_ms is not None or options.max_attempts is not None
        delay_ms = options.delay_ms if options.unique is None else options.effective_delay_ms
        tags = self._render_tags() if options.tag_templates else options.tags
        # The server gets these options separately. The payload has copies, for reruns and for measuring wait time.
        has_copies = options.priority or delay_ms or options.at_ms
        secrets = self.definition.secret_paths or None
        if workflow and not secrets and may_name_credentials(self.arguments, self.definition.encoding):
            secrets = ()  # Even an empty list makes the server delete the payload of a completed node.
        has_lists = tags or secrets or self.used_fields
        if not (has_limits or expires_in_ms or has_copies or options.headers or workflow or has_lists):
            return writer.write(self.arguments)
        return writer.write_with_options(
            self.arguments,
            expires_at=expires_at,
            expires_in_ms=expires_in_ms,
            timeout_ms=options.timeout_ms,
            grace_ms=options.grace_ms,
            max_attempts=options.max_attempts,
            priority=options.priority,
            delay_ms=delay_ms or None,
            due_at=options.at_ms or None,
            headers=options.headers,
            workflow=workflow,
            tags=tags,
            secrets=secrets,
            used_fields=self.used_fields,
        )

    def _render_tags(self) -> tuple[str, ...]:
        templates, encoding = self.options.tag_templates, self.definition.encoding

        def render(arguments: bytes) -> list[str]:
            return render_tags(templates, decode_stored_arguments(arguments, encoding))

        codec = self.definition.schema.arguments(encoding)
        # Reject an argument whose custom encoder would give the job other tags each time, as encryption does.
        codec.check_repeatable(self.arguments, template_parameters(templates), render, "Use an id in the task's tags.")
        return tuple(dict.fromkeys([*render(self.arguments), *self.options.tags]))


def with_options[R](message: Message[R], **changes: object) -> Message[R]:
    """Return a copy with some fields of its `options` replaced."""
    return msgspec.structs.replace(message, options=msgspec.structs.replace(message.options, **changes))


def can_inherit_lane(message: Message[Any], shards: int | None) -> bool:
    """Return whether a job takes the lane of the job that starts it, given its queue's shard count if that is known.

    A job does not inherit the lane if that would change which jobs count as its duplicates, or which jobs run in order
    with it. Nor does it inherit a lane with which a sharded queue would reject it.
    """
    if not message.options.inherits_lane or message.options.unique is not None:  # The lane is part of a unique key.
        return False
    if (limit := message.definition.limit) is None:
        return True
    if limit.per_lane:
        # With `per_lane`, each lane has its own order, so inheriting a lane would move the job to another order.
        return not limit.ordered
    return shards == 1  # The lane chooses the shard, and a limit cannot span shards.


def may_be_on_other_shard(message: Message[Any]) -> bool:
    """Return whether an earlier enqueue of this job may have inherited a lane, and so have gone to another shard."""
    options = message.options
    return options.job_id is not None and not options.is_id_unused and can_inherit_lane(message, None)


def build_job(message: Message[Any], job_id: JobId, payload: bytes, expires_at: int | None = None) -> NewJob:
    """Return the job to send, given its id and the results of `payload()` and `expires_at()`."""
    options = message.options
    delay_ms, key = options.delay_ms, None
    if options.unique is not None:
        delay_ms, key = options.effective_delay_ms, message.unique_key()
        key = key and msgspec.structs.replace(key, expires_at_ms=expires_at, spans_limiters=_spans_limiters(message))
    job = NewJob(
        job_id,
        payload,
        options.max_attempts,
        options.lane,
        options.priority,
        delay_ms,
        options.at_ms,
        key,
        last_error=options.last_error,
        once=options.job_id is not None and not options.is_id_unused,
    )
    if (limit := message.definition.limit) is None:
        return job
    # With encryption, the server only gets a hash of the name. The plain name chooses the shard, so that turning
    # encryption on does not change the shard.
    plain = _limiter(message, limit)
    limiter = hash_limiter(message.definition.get_keyring(), plain)
    return msgspec.structs.replace(job, limiter=limiter, is_ordered=limit.ordered, plain_limiter=plain)


def ordered_limiter(message: Message[Any]) -> str | None:
    """Return the name shared by the jobs that must run in order with this one, or None without an ordered limit."""
    limit = message.definition.limit
    return (
        hash_limiter(message.definition.get_keyring(), _limiter(message, limit))
        if limit is not None and limit.ordered
        else None
    )


def _limiter(message: Message[Any], limit: Limit) -> str:
    definition = message.definition
    codec = definition.schema.codec
    return definition.limiter(codec, codec.decode_some(message.arguments, key_parameters(limit)), message.options.lane)


def _spans_limiters(message: Message[Any]) -> bool:
    """Return whether two duplicates of this job could have different limiters.

    That happens if the key of `limit` uses an argument that `unique` does not compare.
    """
    limit, unique = message.definition.limit, message.options.unique
    if limit is None or unique is None:
        return False
    # None means that all arguments are compared. With a `unique_key`, none is.
    compared = unique.by if message.options.unique_key is None else ()
    return compared is not None and any(path[0] not in compared for path in limit.paths)


def resolve_options(base: ResolvedOptions, options: Mapping[str, Any]) -> ResolvedOptions:
    """Apply enqueue options on top of `base`. Raises `ValidationError` for an unknown or invalid option."""
    changes: dict[str, Any] = {}
    if "delay" in options or "at" in options:
        if options.get("delay") is not None and options.get("at") is not None:
            raise InvalidOptionError("at", options["at"], "omitted when `delay` is set")
        changes = {"delay_ms": None, "at_ms": None}  # Either option replaces the previous due time.
    if "lane" in options:
        changes["inherits_lane"] = False
    for name, value in options.items():
        if name in _RESOLVERS:
            field, resolve = _RESOLVERS[name]
            changes[field] = resolve(value)
        elif name in ("unique", "unique_key"):
            changes |= _resolve_unique(base, options)
        elif name in ("timeout", "hard_timeout"):
            changes |= _resolve_timeouts(options)
        elif name != "queue":  # The queue is part of the definition; see `TaskDefinition.on_queue`.
            hint = _task_option_hint(name) if name in _TASK_ONLY_OPTIONS else did_you_mean(name, _OPTION_NAMES)
            raise unknown_option_error("enqueue", name, value, _OPTION_NAMES, hint=_CELERY_HINTS.get(name, hint))
    if base.tag_templates and len(changes.get("tags", ())) > (room := MAX_TAGS - len(base.tag_templates)):
        raise InvalidOptionError("tags", options["tags"], f"at most {room} tags in addition to those of the task")
    return msgspec.structs.replace(base, **changes)


def _resolve_timeouts(options: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `timeout` and `hard_timeout`. `timeout=None` removes the task's limit, unless `hard_timeout` sets one."""
    timeout_ms, grace_ms = timeouts_ms(options)
    if timeout_ms is None and "timeout" in options:
        timeout_ms = NO_TIMEOUT_MS
    return {"timeout_ms": timeout_ms, "grace_ms": grace_ms} if "hard_timeout" in options else {"timeout_ms": timeout_ms}


def _resolve_unique(base: ResolvedOptions, options: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `unique` and `unique_key`. A key implies `unique=True`, and `unique=False` clears an earlier key."""
    unique = check_unique(options.get("unique", base.unique))
    key = check_unique_key(options.get("unique_key", base.unique_key if unique else None))
    if key is not None and unique is None:
        if options.get("unique") is False:
            raise InvalidOptionError("unique_key", key, "omitted when `unique` is False")
        unique = Unique()
    if unique is not None and unique.name is None and base.unique is not None and base.unique.name is not None:
        unique = replace(unique, name=base.unique.name)
    return {"unique": unique, "unique_key": key}


def unexpected_keyword_error(task: str, name: str, parameters: tuple[str, ...]) -> InvalidArgumentsError:
    """Build the error for a keyword argument that the function does not accept, usually a misplaced option."""
    match = closest_name(name, (*parameters, *_OPTION_NAMES))
    if name in _TASK_ONLY_OPTIONS:
        hint = _task_option_hint(name)
    elif match in parameters:
        hint = f"Did you mean `{match}`?"
    elif match is not None:
        hint = f"To set a job option, use `task.options({match}=...).enqueue(...)`."
    else:
        hint = f"Valid parameters: {', '.join(parameters) or 'none'}"
    return InvalidArgumentsError(task, f"got an unexpected keyword argument {name!r}. {hint}", parameter=name)


def _task_option_hint(name: str) -> str:
    return f"Set it on the task instead: `@app.task({name}=...)`."


def _parse_job_id(value: JobId | str) -> JobId:
    try:
        return JobId.parse(value)
    except InvalidIdError as error:
        hint = "Create job ids with `app.ajobs(queue).mint()` or `app.jobs(queue).mint()`."
        raise InvalidIdError(value, f"{error.reason}. {hint}") from None


def check_headers(value: object) -> dict[str, str]:
    """Validate the `headers` option."""
    if not isinstance(value, Mapping) or not all(_is_utf8(text) for pair in value.items() for text in pair):
        raise InvalidOptionError("headers", value, "a mapping of strings to strings")
    return {str.__str__(name): str.__str__(text) for name, text in value.items()}  # msgspec rejects subclasses.


def _check_last_error(value: object) -> str | None:
    if value is not None and not isinstance(value, str):
        raise InvalidOptionError("last_error", value, 'a string such as "TimeoutError: no reply", or None')
    return value and escape_error(value[:_MAX_ERROR_LENGTH])


def _is_utf8(value: object) -> bool:
    if not isinstance(value, str):
        return False
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


# For each enqueue option, its `ResolvedOptions` field and the function that validates its value.
_RESOLVERS: Final[Mapping[str, tuple[str, Callable[[Any], object]]]] = {
    "lane": ("lane", lambda value: None if value is None else lane_name(value)),
    "priority": ("priority", check_priority),
    "delay": ("delay_ms", lambda value: None if value is None else to_ms("delay", value)),
    "at": ("at_ms", lambda value: None if value is None else to_unix_ms("at", value)),
    "job_id": ("job_id", lambda value: None if value is None else _parse_job_id(value)),
    "max_attempts": ("max_attempts", check_max_attempts),
    "expires_in": ("expires_in_ms", lambda value: None if value is None else to_ms("expires_in", value, minimum=1)),
    "headers": ("headers", lambda value: None if value is None else check_headers(value)),
    "tags": ("tags", lambda value: () if value is None else check_tags(value)),
    "last_error": ("last_error", _check_last_error),
    "on_commit": ("on_commit", check_on_commit),
    "wait_for_capacity": (
        "wait_for_capacity_ms",
        lambda value: 0 if value is None else to_ms("wait_for_capacity", value),
    ),
}
