"""Transitions that set and read the backlog limits of one shard. See docs/protocol/backlog.md."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.keys import LaneName, QueueKeys, check_lane, lane_name
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records.limits import UNLIMITED, Unlimited

__all__ = ["GET_MAX_BACKLOG", "SET_MAX_BACKLOG", "BacklogLimits", "get_max_backlog", "set_max_backlog"]

_MAX_LIMIT: Final = 999_999_999_999_999


@dataclass(frozen=True, slots=True)
class BacklogLimits:
    """The backlog limits of a queue or shard. None means no limit.

    Attributes:
        max_backlog: The limit of all ready jobs together.
        lane_max_backlog: The limit of each lane that has none of its own.
        lanes: The limits of those requested lanes that have their own.
    """

    max_backlog: int | None = None
    lane_max_backlog: int | None = None
    lanes: Mapping[str, int | Unlimited] = field(default_factory=dict)

    def of_lane(self, lane: str) -> int | None:
        """Return the limit that applies to a requested lane, if any."""
        limit = self.lanes.get(lane, self.lane_max_backlog)
        return None if limit == UNLIMITED else limit


SET_MAX_BACKLOG = Transition(
    name="set_max_backlog",
    keys=("backlog", "gbacklog"),
    args=("scope", "most", "group"),
    optional_args=1,
    idempotent=True,
    stores="settings",
)


def set_max_backlog(
    keys: QueueKeys, limit: int | Unlimited | None, *, lane: LaneName | None = None, each_lane: bool = False
) -> Call[None]:
    """Set or remove the queue's backlog limit. Jobs beyond it stay. Safe to retry.

    Args:
        keys: The queue's keys.
        limit: The maximum number of ready jobs. None removes the limit. "unlimited" exempts `lane` from the default.
        lane: Set this lane's own limit instead.
        each_lane: Set the default for lanes instead.
    """
    if each_lane and lane is not None:
        raise InvalidOptionError("lane", lane, "omitted when `each_lane` is set")
    most: Arg = b""
    if limit == UNLIMITED and lane is not None:
        most = b"unlimited"
    elif limit is not None:
        option = "lane_max_backlog" if each_lane else "max_backlog"
        most = check_number(option, limit, minimum=1, maximum=_MAX_LIMIT)  # type: ignore[arg-type] # Rejects a string.
    args = (b"lane_max" if each_lane else b"max", most) if lane is None else (b"lane", most, check_lane(lane))
    return Call(SET_MAX_BACKLOG, (keys.backlog, keys.group_backlog), args, partial(_decode_set, keys.queue), keys.queue)


def _decode_set(queue: str, reply: Reply) -> None:
    if reply != 1:
        raise reply_error(SET_MAX_BACKLOG, queue, reply)


GET_MAX_BACKLOG = Transition(
    name="get_max_backlog", keys=("backlog", "gbacklog"), args=(), more_args=("group",), idempotent=True
)


def get_max_backlog(keys: QueueKeys, lanes: Sequence[LaneName] = ()) -> Call[BacklogLimits]:
    """Read the backlog limits of the queue and of up to 1000 lanes. Read-only."""
    if isinstance(lanes, str | bytes) or len(lanes) > MAX_BATCH_SIZE:
        raise InvalidOptionError("lanes", lanes, f"a sequence of at most {MAX_BATCH_SIZE} lane names")
    names = [lane_name(lane) for lane in lanes]
    args = [name.encode() for name in names]
    return Call(
        GET_MAX_BACKLOG, (keys.backlog, keys.group_backlog), args, partial(_decode_get, keys.queue, names), keys.queue
    )


def _decode_get(queue: str, names: Sequence[str], reply: Reply) -> BacklogLimits:
    match reply:
        case list(values) if len(values) == len(names) + 2 and all(type(value) is bytes for value in values):
            own, default, *texts = values
            lanes: dict[str, int | Unlimited] = {
                name: _parse_limit(text) or UNLIMITED for name, text in zip(names, texts, strict=True) if text
            }
            return BacklogLimits(_parse_limit(own), _parse_limit(default), lanes)
        case _:
            raise reply_error(GET_MAX_BACKLOG, queue, reply)


def _parse_limit(text: bytes) -> int | None:
    """Like the server, ignore anything but a canonical positive integer."""
    is_valid = text.isdigit() and not text.startswith(b"0") and len(text) <= len(str(_MAX_LIMIT))
    return int(text) if is_valid else None
