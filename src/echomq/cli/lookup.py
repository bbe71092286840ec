"""What a person may miss: that a queue or lane without anything may be a mistyped name, that more waits in lanes.

Names that a person may have mistyped: which queues there are, and which name is near.

There is no registry of queues: they are found by walking the server's keys, in slices and up to a bound. That is for an
operator's question, never for a hot path. A queue that is empty cannot be found.

What the row of a job does not say of its place: asked with one plain command.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from math import isfinite
from typing import Final, Protocol, TypeVar

from echomq.cli.output import Plain, View, instant
from echomq.errors import EchoMQError, InvalidOptionError, OutcomeUnknownError, UnexpectedReplyError, ValidationError
from echomq.protocol.call import Call, Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import LaneInfo
from echomq.protocol.states import JobState, SetName
from echomq.protocol.transitions.lanes import lanes
from echomq.protocol.transitions.queues import is_paused

__all__ = [
    "Asker",
    "Queues",
    "ceiling",
    "count_lanes",
    "find_queues",
    "hint",
    "hint_at_lanes",
    "hint_at_queue",
    "instant_of",
    "is_known",
    "near",
    "nothing_in",
    "say_how_to_repeat",
    "say_unknown_lane",
    "set_of",
    "unknown_lane",
]


A = TypeVar("A")

SLICES_MAX: Final = 1_000
SLICE_KEYS: Final = 1_000
_QUEUE_KEY: Final = re.compile(rb"emq:\{([A-Za-z0-9._-]{1,128})\}:")

_OTHER_WORDS: Final = {"scheduled": SetName.SCHEDULE, "waiting": SetName.PENDING, "running": SetName.ACTIVE}


class Asker(Protocol):
    """What sends a plain command or a call: a blocking client that knows which server it asks."""

    @property
    def server(self) -> str:
        """Which server that is, for a person, without its password."""
        ...

    def command(self, *parts: bytes | str | int) -> Reply:
        """Send a command and return its reply."""
        ...

    def run(self, call: Call[A]) -> A:
        """Run one call and return its answer."""
        ...

    def run_all(self, calls: Sequence[Call[A]]) -> Sequence[A | EchoMQError]:
        """Run calls in one round trip and return each one's answer or exception, in order."""
        ...


@dataclass(frozen=True, slots=True)
class Queues:
    """The names of queues that have at least one key. `is_complete` is False when the walk met its bound."""

    names: tuple[str, ...]
    is_complete: bool


def find_queues(client: Asker) -> Queues:
    """Return the queues of a server, by name. Walks at most about a million keys, in slices."""
    names: set[str] = set()
    cursor = b"0"
    for _ in range(SLICES_MAX):
        reply = client.command("SCAN", cursor, "MATCH", "emq:{*}:*", "COUNT", SLICE_KEYS)
        cursor, found = _slice(reply)
        names.update(match[1].decode() for key in found if (match := _QUEUE_KEY.match(key)))
        if cursor == b"0":
            return Queues(tuple(sorted(names)), is_complete=True)
    return Queues(tuple(sorted(names)), is_complete=False)


def near(name: str, names: Iterable[str]) -> str | None:
    """Return the one of the names that looks most like this one, or None when none does."""
    found = get_close_matches(name, [other for other in names if other != name], n=1)
    return found[0] if found else None


def set_of(word: str) -> SetName:
    """Return the set that a word names: a set's own name or a state's, so both `schedule` and `scheduled`.

    Raises `InvalidOptionError`, with the near word if there is one, and `ValidationError` for what no set holds.
    """
    if word in ("completed", "failed"):
        raise ValidationError(
            f"jobs that are {word} cannot be listed: "
            + (
                "a completed job is deleted, and what is kept of it is its result, under its id (`echomq job show`)"
                if word == "completed"
                else "a failed one runs again (`scheduled`), or no attempt is left and it is `dead`"
            )
        )
    known = {**{name.value: name for name in SetName}, **_OTHER_WORDS}
    if word in known:
        return known[word]
    guess = near(word, known)
    raise InvalidOptionError(
        "state", word, ", ".join(name.value for name in SetName) + (f" (did you mean {guess}?)" if guess else "")
    )


def _slice(reply: Reply) -> tuple[bytes, Sequence[bytes]]:
    match reply:
        case [bytes(cursor), list(keys)]:
            return cursor, [key for key in keys if isinstance(key, bytes)]
        case _:
            raise UnexpectedReplyError("SCAN of the server", reply)


COMPARED_PAGES_MAX: Final = 5
"""Among how many thousand lanes a near name is looked for: reading and comparing them takes a quarter of a second."""


def hint(queue: str, client: Asker, view: View) -> None:
    """Say that nothing is there, and which queue may have been meant. Says nothing about a queue that has keys."""
    if sentence := nothing_in(queue, client):
        view.say(f"echomq: {sentence}")


def nothing_in(queue: str, client: Asker) -> str | None:
    """Return the sentence that a queue has nothing, and which may have been meant; None for one that has keys."""
    try:
        found = find_queues(client)
    except EchoMQError:  # a user who may not walk the keys is told less
        found = Queues((), is_complete=False)
    if queue in found.names:
        return None
    return f"there is nothing in {queue} on {client.server}" + _or(near(queue, found.names))


def say_how_to_repeat(error: OutcomeUnknownError, job: JobId, view: View) -> None:
    """Say that a job may have been added or not, and which id makes the same command add it once.

    The words of the error are about the same call. Without that id the same command is another call, and another job.
    """
    view.say(
        f"echomq: {error.operation} was sent, but {error.reason} before the answer came, so it may or may not have"
        f" happened: repeat the command with `--id {job}`, and the job is added once"
    )


def is_known(lane: LaneInfo) -> bool:
    """Say whether jobs of a lane wait or run, or something is set for it."""
    return bool(lane.depth or lane.in_flight or lane.limit is not None or lane.weight != 1 or lane.paused)


def say_unknown_lane(keys: QueueKeys, lane: str, client: Asker, view: View) -> None:
    """Say that nothing is known of a lane, and which one may have been meant."""
    for sentence in unknown_lane(keys, lane, client):
        view.say(f"echomq: {sentence}")


def unknown_lane(keys: QueueKeys, lane: str, client: Asker) -> tuple[str, ...]:
    """Return the sentences that nothing is known of a lane, nor maybe of its queue, and what may have been meant."""
    names: list[str] = []
    cursor: str | None = None
    for _ in range(COMPARED_PAGES_MAX):
        page = client.run(lanes(keys, cursor=cursor, limit=1000))
        names += [info.lane for info in page.lanes]
        cursor = page.cursor
        if cursor is None:
            break
    sentence = f"no job of {keys.queue} waits or runs in lane {lane}" + _or(near(lane, names))
    if not names and (about_queue := nothing_in(keys.queue, client)):
        return sentence, about_queue
    return (sentence,)


def _or(guess: str | None) -> str:
    return f"; did you mean {guess}?" if guess else ""


def count_lanes(client: Asker, keys: QueueKeys) -> int:
    """Return how many lanes have jobs that wait or run."""
    reply = client.command("ZCARD", keys.lanes)
    if not isinstance(reply, int):
        raise UnexpectedReplyError(f"ZCARD of the lanes of {keys.queue}", reply)
    return reply


def hint_at_lanes(keys: QueueKeys, what: str, client: Asker, view: View) -> None:
    """Say, where lanes have jobs, what this means for those that wait there. Says nothing of a queue without lanes."""
    if lanes := count_lanes(client, keys):
        view.say(f"echomq: {what}: {lanes:,} lane{' has' if lanes == 1 else 's have'} jobs (`echomq lane list`)")


def ceiling(client: Asker, keys: QueueKeys) -> int | None:
    """Return how many jobs of the queue may run at once; what is no number, and sets no ceiling, reads as None."""
    reply = client.command("HGET", keys.meta, "concurrency")
    return int(reply) if isinstance(reply, bytes) and reply.isdigit() else None


def hint_at_queue(keys: QueueKeys, client: Asker, view: View) -> None:
    """Say what keeps every lane of a queue from starting jobs: its pause, or its ceiling."""
    if client.run(is_paused(keys)):
        view.say("echomq: the queue is paused: nothing starts (`echomq queue resume` ends that)")
    most = ceiling(client, keys)
    if most is None:
        return
    running = client.command("ZCARD", keys.active)
    if isinstance(running, int) and running >= most:
        view.say(f"echomq: the queue runs {running:,} of at most {most:,} jobs (`echomq queue concurrency`)")


def instant_of(client: Asker, keys: QueueKeys, job: JobId, where: JobState) -> dict[str, Plain]:
    """Return when a scheduled job is due, or the lease of one that runs ends; nothing for any other."""
    match where:
        case JobState.SCHEDULED:
            return {"due_at": _score(client.command("ZSCORE", keys.schedule, bytes(job)))}
        case JobState.ACTIVE:
            return {"lease_ends_at": _score(client.command("ZSCORE", keys.active, bytes(job)))}
        case _:
            return {}


def _score(reply: object) -> str | None:
    if isinstance(reply, bytes):
        reply = float(reply)
    return instant(int(reply)) if isinstance(reply, int | float) and isfinite(reply) else None
