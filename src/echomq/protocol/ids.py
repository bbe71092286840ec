"""Branded ids: mint, parse, order (protocol 1). The only place where an id is made or taken apart.

An id is 14 bytes: a namespace of three capital letters and a 63-bit number in 11 base62 digits. The digits ascend in
ASCII, so the byte order of ids of one namespace is the order of their numbers, which is the order of minting. The
number holds, from the top: 41 bits of milliseconds since 2024, 10 bits of node, 12 bits of sequence.

Two minters with one node number can mint the same id. `Minter` therefore mints only up to a *mark*: an instant up to
which its node number is its own. With a leased node (`echomq.client.node_lease`) the marks of successive holders of a number never
overlap, whatever their clocks say. With a node chosen by hand or at random there is no such protection: two processes
that share a number and mint in the same millisecond make the same id, and the second job is answered `Duplicate`. Of
n processes with random nodes, two share a number with a probability of about n²/2048: 38 have an even chance.
"""

import os
import re
import threading
from typing import Final, Self, final

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.errors import ClockOutOfRangeError, InvalidIdError, InvalidOptionError, NodeLeaseExpiredError

__all__ = ["EPOCH_MS", "MAX_ID_TIMESTAMP_MS", "MAX_NODE_ID", "MAX_SNOWFLAKE", "BrandedId", "JobId", "Minter"]

EPOCH_MS: Final = 1_704_067_200_000
"""The instant 0 of all ids: 2024-01-01T00:00:00Z, in Unix ms."""

MAX_NODE_ID: Final = 1023
MAX_SNOWFLAKE: Final = 2**63 - 1

MAX_ID_TIMESTAMP_MS: Final = EPOCH_MS + (1 << 41) - 1
"""The last instant that an id can hold: 2093-09-06T15:47:35.551Z, in Unix ms."""

_DIGITS: Final = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_PAIRS: Final = tuple(bytes((high, low)) for high in _DIGITS for low in _DIGITS)
_VALUES: Final = {digit: value for value, digit in enumerate(_DIGITS)}
_FORM: Final = re.compile(rb"[A-Z]{3}[0-9A-Za-z]{11}", re.DOTALL)
_LARGEST_DIGITS: Final = b"AzL8n0Y58m7"
_MS_SHIFT: Final = 22
_SEQUENCE_BITS: Final = 12
_SEQUENCE_MASK: Final = 0xFFF
_CELLS: Final = 1 << 53  # milliseconds and sequence together


def _digits_of(snowflake: int) -> bytes:
    # Five pairs and one digit: six divisions instead of eleven.
    rest, p5 = divmod(snowflake, 3844)
    rest, p4 = divmod(rest, 3844)
    rest, p3 = divmod(rest, 3844)
    rest, p2 = divmod(rest, 3844)
    first, p1 = divmod(rest, 3844)
    pairs = _PAIRS
    return b"%c%b%b%b%b%b" % (_DIGITS[first], pairs[p1], pairs[p2], pairs[p3], pairs[p4], pairs[p5])


class BrandedId(bytes):
    """A valid branded id of any namespace: its 14 bytes, with byte order as its order.

    A value of this type has been checked (protocol 1.4), unless a server sent it: another speaker may admit ``JOB``
    followed by anything, and such an id is shown and handed back as it is. Raises `InvalidIdError` like `parse`.
    """

    __slots__ = ()

    def __new__(cls, value: "str | bytes | BrandedId") -> Self:
        """Check a value and make it an id."""
        return cls.parse(value)

    @classmethod
    def parse(cls, value: "str | bytes | BrandedId") -> Self:
        """Check a value and return it as an id. Raises `InvalidIdError` saying which rule it breaks."""
        if isinstance(value, cls):
            return value
        raw = value.encode("utf-8", "surrogatepass") if isinstance(value, str) else value
        if not isinstance(raw, bytes):
            raise InvalidIdError(value, f"an id is text or bytes, not {type(value).__name__}")
        if len(raw) != 14:
            raise InvalidIdError(value, f"an id has exactly 14 bytes, this has {len(raw)}")
        if _FORM.fullmatch(raw) is None:
            raise InvalidIdError(value, "an id is three capital letters A-Z and 11 of the characters 0-9 A-Z a-z")
        if raw[3:] > _LARGEST_DIGITS:
            raise InvalidIdError(value, f"its number is above the largest, {_LARGEST_DIGITS.decode()}")
        cls._check_namespace(raw)
        return cls.from_server(raw)

    @classmethod
    def from_server(cls, raw: bytes) -> Self:
        """Return an id as a server sent it, unchecked: a strange one of another speaker must not be dropped."""
        return bytes.__new__(cls, raw)

    @classmethod
    def _check_namespace(cls, raw: bytes) -> None:
        """Refuse a namespace that this class does not hold."""

    @property
    def namespace(self) -> str:
        """The three letters that say what kind of thing the id names."""
        return self[:3].decode()

    @property
    def snowflake(self) -> int:
        """The id's number, 0 .. 2^63-1."""
        number = 0
        for digit in self[3:]:
            number = number * 62 + _VALUES[digit]
        return number

    @property
    def minted_at_ms(self) -> int:
        """The instant of minting, in Unix ms of the minter's clock."""
        return (self.snowflake >> _MS_SHIFT) + EPOCH_MS

    @property
    def node(self) -> int:
        """The node number of the minter, 0..1023."""
        return (self.snowflake >> _SEQUENCE_BITS) & MAX_NODE_ID

    @property
    def sequence(self) -> int:
        """The place among the ids of one millisecond and node, 0..4095."""
        return self.snowflake & _SEQUENCE_MASK

    def __str__(self) -> str:
        return self.decode("utf-8", "backslashreplace")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"

    def __reduce__(self) -> tuple[object, ...]:
        return (type(self).from_server, (bytes(self),))

    @classmethod
    def _of(cls, namespace: bytes, snowflake: int) -> Self:
        if not 0 <= snowflake <= MAX_SNOWFLAKE:
            raise InvalidOptionError("snowflake", snowflake, f"0 to {MAX_SNOWFLAKE}")
        return cls.from_server(namespace + _digits_of(snowflake))


@final
class JobId(BrandedId):
    """The id of a job: a branded id of the namespace ``JOB``. Its order is the order of minting."""

    __slots__ = ()

    @classmethod
    def _check_namespace(cls, raw: bytes) -> None:
        if not raw.startswith(b"JOB"):
            raise InvalidIdError(raw, "a job's id begins with JOB")

    @classmethod
    def from_snowflake(cls, snowflake: int) -> "JobId":
        """Return the job id with this number, 0 .. 2^63-1. Raises `InvalidOptionError` outside that range."""
        return cls._of(b"JOB", snowflake)

    @classmethod
    def smallest_at(cls, unix_ms: int) -> "JobId":
        """Return the smallest id minted at or after an instant, in Unix ms (protocol 1.2).

        Ids below it were minted before. Instants before the epoch give the smallest id there is. Raises `InvalidOptionError`
        for an instant after 2093-09-06T15:47:35.551Z, the last one an id can hold.
        """
        return cls._of(b"JOB", max(unix_ms - EPOCH_MS, 0) << _MS_SHIFT)


class Minter:
    """Mints job ids in strictly ascending order, for one process (protocol 1.3).

    `node` is the node number, 0..1023. `mint` never blocks and never repeats an id: more than 4096 in one millisecond
    run into the next, and a clock that goes back is outrun. Safe to use from several threads. A fork is detected: the
    child's minter has no node until it is given one, since it would mint the parent's ids again.

    A minter made here is unbounded: see the top of this file for what a node chosen by hand or at random risks. A
    minter whose node is leased is bounded by a mark, and `mint` raises `NodeLeaseExpiredError` at it.
    """

    __slots__ = ("_beginning", "_begins", "_cell", "_clock", "_limit", "_lock", "_node_bits", "_pid")

    def __init__(self, node: int, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        # Reentrant, for who mints in a signal handler that interrupts a mint. Python runs handlers at calls and jumps
        # back only. There is none between the reading of `_cell` and its next value, nor for `_beginning`.
        self._lock = threading.RLock()
        self._node_bits = _node_bits(node)
        begins_ms = clock.unix_ms()
        self._cell = begins_ms - EPOCH_MS << _SEQUENCE_BITS if EPOCH_MS <= begins_ms <= MAX_ID_TIMESTAMP_MS else 0
        self._limit = _CELLS
        self._pid = os.getpid()
        self._begins, self._beginning = -1, b""

    @classmethod
    def unleased(cls, *, clock: Clock = SYSTEM_CLOCK) -> "Minter":
        """Return a minter that has no node: `mint` raises `NodeLeaseExpiredError` until `assign` gives it one."""
        minter = cls(0, clock=clock)
        minter._limit = 0
        return minter

    @property
    def node(self) -> int:
        """The node number, 0..1023."""
        return self._node_bits >> _SEQUENCE_BITS

    def logical_time_ms(self, now_ms: int) -> int:
        """Return the later of `now_ms` and the instant of the last id, in Unix ms: ids may run ahead of the clock."""
        return max(now_ms, (self._cell >> _SEQUENCE_BITS) + EPOCH_MS)

    def assign(self, node: int, *, after_ms: int, mark_ms: int) -> None:
        """Take a node number for the instants after `after_ms` up to and including `mark_ms`, both Unix ms.

        Ids minted from here on are later than every earlier id of this minter and than `after_ms`.
        """
        with self._lock:
            node_bits = _node_bits(node)
            cell = max(self._cell, ((after_ms - EPOCH_MS) << _SEQUENCE_BITS) | _SEQUENCE_MASK)
            self._node_bits, self._cell = node_bits, cell
            self._limit = (mark_ms + 1 - EPOCH_MS) << _SEQUENCE_BITS

    def extend(self, *, mark_ms: int) -> None:
        """Move the mark of the node already held, in Unix ms."""
        with self._lock:
            self._limit = (mark_ms + 1 - EPOCH_MS) << _SEQUENCE_BITS

    def release(self) -> int:
        """Give up the node and return the last instant an id may have been minted for, in Unix ms."""
        with self._lock:
            self._limit = 0
            return (self._cell >> _SEQUENCE_BITS) + EPOCH_MS

    def mint_many(self, count: int) -> list[JobId]:
        """Return so many new ids, 1 or more, ascending and above every id this minter made before.

        At a fifth of the cost of as many `mint`s. All of them or none: raises as `mint` does.
        """
        if os.getpid() != self._pid:
            raise NodeLeaseExpiredError
        with self._lock:
            unix_ms = self._clock.unix_ms()
            first = (unix_ms - EPOCH_MS) << _SEQUENCE_BITS
            if first <= self._cell:
                first = self._cell + 1
            last = first + count - 1
            if last >= self._limit:
                if last >= _CELLS:
                    raise ClockOutOfRangeError(unix_ms)
                raise NodeLeaseExpiredError
            self._cell = last
            node_bits = self._node_bits
        return _ids_of(first, last, node_bits)

    def mint(self) -> JobId:
        """Return a new id, above every id this minter made before.

        Raises `NodeLeaseExpiredError` when the node is not this minter's at that instant, or when the process was forked, and
        `ClockOutOfRangeError` when the clock stands after 2093.
        """
        if os.getpid() != self._pid:  # before the lock: another thread may have held it when the process was forked
            raise NodeLeaseExpiredError
        job = self.mint_before(MAX_ID_TIMESTAMP_MS + 1)
        if job is None:
            unix_ms = self._clock.unix_ms()
            if max((unix_ms - EPOCH_MS) << _SEQUENCE_BITS, self._cell + 1) >= _CELLS:
                raise ClockOutOfRangeError(unix_ms)
            raise NodeLeaseExpiredError
        return job

    def mint_before(self, end_ms: int) -> JobId | None:
        """Return a new id of an instant before `end_ms`, or None when it cannot be one: `mint` then says why.

        Only for who knows that this process has not been forked since the minter was made.
        """
        with self._lock:
            cell = (self._clock.unix_ms() - EPOCH_MS) << _SEQUENCE_BITS
            if cell <= self._cell:
                cell = self._cell + 1
            if cell >= self._limit or (cell >> _SEQUENCE_BITS) + EPOCH_MS >= end_ms:
                return None
            self._cell = cell
            snowflake = (cell >> _SEQUENCE_BITS) << _MS_SHIFT | self._node_bits | (cell & _SEQUENCE_MASK)
            begins, pair = divmod(snowflake, 3844)
            if begins != self._begins:  # most ids of a millisecond differ in their last two digits only
                self._begins, self._beginning = begins, b"JOB" + _digits_of(snowflake)[:9]
            return bytes.__new__(JobId, self._beginning + _PAIRS[pair])


def _ids_of(first: int, last: int, node_bits: int) -> list[JobId]:
    """Return the ids of the cells from `first` to `last`. As a rule neighbours differ in their last two digits only."""
    ids: list[JobId] = []
    new = bytes.__new__
    while first <= last:
        snowflake = (first >> _SEQUENCE_BITS) << _MS_SHIFT | node_bits | (first & _SEQUENCE_MASK)
        pair = snowflake % 3844
        # So many cells are left of their millisecond, and so many numbers up to the next that changes other digits.
        end = pair + min(last - first, _SEQUENCE_MASK - (first & _SEQUENCE_MASK), 3843 - pair) + 1
        beginning = b"JOB" + _digits_of(snowflake)[:9]
        ids += [new(JobId, beginning + digits) for digits in _PAIRS[pair:end]]
        first += end - pair
    return ids


def _node_bits(node: int) -> int:
    if type(node) is not int or not 0 <= node <= MAX_NODE_ID:
        raise InvalidOptionError("node", node, f"0 to {MAX_NODE_ID}")
    return node << _SEQUENCE_BITS
