"""Decides where the exception that stops a job may be raised in its thread.

Code expects that a call can fail, but not that any instruction can. So **the exception takes the place of the next call
that the application makes**, outside its cleanup code. A library's function therefore runs to its end, and leaves its
locks and pools in order. `find_sites` finds those *safe points* in a function's bytecode.

A library can also compute or poll for minutes, and waiting for it would cost the process. `SafePointFinder` therefore
samples the thread's stack, and after a while also accepts the safe points of the functions that have not returned. The
short calls that such a function makes still run to their end.
"""

import bisect
import dis
import functools
import sys
from collections import defaultdict
from collections.abc import Sequence
from enum import Enum, auto
from types import CodeType, FrameType
from typing import Final, NamedTuple

_CALLS: Final = ("PRECALL", "CALL", "CALL_KW", "CALL_FUNCTION_EX")
_RETURNS: Final = ("RETURN_VALUE", "RETURN_CONST", "YIELD_VALUE")
_RAISES: Final = ("RAISE_VARARGS", "RERAISE")
_JUMPS: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_FILLERS: Final = ("NOP", "NOT_TAKEN", "EXTENDED_ARG")
"""These cannot fail, so the compiler may leave them out of the `try` block that surrounds them."""
_UNREPORTED: Final = {"RESUME": 1, "END_FOR": 2}
"""How many instructions Python can pass without telling a tracer, beginning with one of these."""


class Region(Enum):
    """The part of a function that an instruction is in."""

    BODY = auto()
    EXCEPT = auto()
    FINALLY = auto()  # Also the calls of `__enter__` and `__exit__`.


class Site(NamedTuple):
    """What is known about one instruction.

    Attributes:
        offset: Its position in the bytecode.
        region: Whether it is cleanup code.
        is_safe_point: Whether it is a call, begins a turn of a loop, or ends a block.
        ends_block: Whether it is the last chance for a `try` or `with` block to see a stop that came during its call.
        returns: Whether it passes a value to the caller.
        ends_handler: Whether it ends an `except` clause that does not raise.
        next_offsets: The instructions that the function can execute next, including the handler.
        handler_offset: Where the function continues if the instruction raises. None if the exception leaves it.
    """

    offset: int
    region: Region
    is_safe_point: bool = False
    ends_block: bool = False
    returns: bool = False
    ends_handler: bool = False
    next_offsets: frozenset[int] = frozenset()
    handler_offset: int | None = None


def site_of(frame: FrameType) -> Site:
    """Return the instruction that a frame is executing, or is about to."""
    sites = find_sites(frame.f_code)
    return sites[bisect.bisect_left(sites, (frame.f_lasti + 1,)) - 1]


@functools.lru_cache(maxsize=256)
def find_sites(code: CodeType) -> list[Site]:
    """Describe each instruction of a function, in order."""
    listing = _Listing(code)
    regions, loop_starts, block_ends = listing.find_regions(), listing.find_loop_starts(), listing.find_block_ends()
    sites = [
        Site(
            each.offset,
            regions[index],
            is_safe_point=each.opname in _CALLS or index in loop_starts or index in block_ends,
            ends_block=index in block_ends,
            returns=each.opname in _RETURNS,
            ends_handler=each.opname == "POP_EXCEPT" and listing.names[index + 1] != "RERAISE",
            next_offsets=listing.find_next_offsets(index),
            handler_offset=listing.find_handler_offset(index),
        )
        for index, each in enumerate(listing.instructions)
    ]
    fillers = [
        Site(offset, Region.FINALLY, next_offsets=frozenset(each.offset for each in sites[index : index + 1]))
        for offset, index in listing.fillers.items()
    ]
    return sorted(sites + fillers)


class _Listing:
    """The instructions of a function, without fillers. Its methods refer to them by their index."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        everything = list(bytecode)
        self.instructions = [each for each in everything if each.opname not in _FILLERS]
        self.names = [each.opname for each in self.instructions]
        self._index_at = functools.partial(bisect.bisect_left, [each.offset for each in self.instructions])
        self.fillers = {each.offset: self._index_at(each.offset) for each in everything if each.opname in _FILLERS}
        self._handlers = {
            index: self._index_at(entry.target)
            for entry in vars(bytecode)["exception_entries"]
            for index in range(self._index_at(entry.start), self._index_at(entry.end))
        }

    def find_regions(self) -> list[Region]:
        """Return the region of each instruction.

        The compiler emits `finally` code twice: inside a handler for an exception, and outside it for the normal way
        out. Both copies have the same position in the source, which is how they differ from an `except` clause.
        """
        sources = [(each.positions, self._role(index)) for index, each in enumerate(self.instructions)]
        depths = defaultdict[object, set[int]](set)
        for index, source in enumerate(sources):
            # Each block has two handlers. The first runs the clauses, and the second covers the first.
            depths[source].add(len(self._enclosing(index, "COPY")) - len(self._blocks(index)))
        return [
            Region.BODY if found == {0} else Region.EXCEPT if len(found) == 1 else Region.FINALLY
            for found in map(depths.__getitem__, sources)
        ]

    def find_loop_starts(self) -> set[int]:
        """Return the instructions that a loop jumps back to."""
        jumps = [each for each in self.instructions if "JUMP_BACKWARD" in each.opname]
        return {self._index_at(each.argval) for each in jumps if "NO_INTERRUPT" not in each.opname}

    def find_block_ends(self) -> set[int]:
        """Return the last instructions of the `try` and `with` blocks that make a call.

        A block that leads straight into another is left out, because the second may release what the first acquired.
        """
        blocks = [self._blocks(index) for index in range(len(self.names))]
        with_calls = {block for index, name in enumerate(self.names) if name in _CALLS for block in blocks[index]}
        ends, before_block = set[int](), set[int]()
        for index in reversed(range(len(self.names))):
            for successor in self._successors(index):
                enters_block = successor > index and blocks[successor] - blocks[index]
                if enters_block or (successor in before_block and self.names[successor] not in _CALLS):
                    before_block.add(index)
                if (blocks[index] - blocks[successor]) & with_calls:
                    ends.add(index)
        # Skipping POP_EXCEPT would leave the thread handling an old exception.
        return {index for index in ends - before_block if self.names[index] != "POP_EXCEPT"}

    def find_next_offsets(self, index: int) -> frozenset[int]:
        """Return the offsets of the instructions at which a tracer can see the function next."""
        following = [index + 1] if self.names[index] == "YIELD_VALUE" else self._successors(index)
        for each in following.copy():
            following += range(each + 1, min(each + 1 + _UNREPORTED.get(self.names[each], 0), len(self.names)))
        if index in self._handlers:
            following.append(self._handlers[index])
        return frozenset(self.instructions[each].offset for each in following)

    def find_handler_offset(self, index: int) -> int | None:
        """Return the offset of the handler that an exception from an instruction goes to."""
        return self.instructions[self._handlers[index]].offset if index in self._handlers else None

    def _blocks(self, index: int) -> set[int]:
        """Return the `try` and `with` blocks around an instruction, each as the start of its handler."""
        return self._enclosing(index, "PUSH_EXC_INFO")

    def _enclosing(self, index: int, opname: str) -> set[int]:
        """Return those handlers on an exception's way out of the function that begin with a certain instruction."""
        handlers = set[int]()
        while (index := self._handlers.get(index, -1)) >= 0 and index not in handlers:
            handlers.add(index)
        return {handler for handler in handlers if self.names[handler] == opname}

    def _successors(self, index: int) -> list[int]:
        instruction = self.instructions[index]
        targets = [self._index_at(instruction.argval)] if instruction.opcode in dis.hasjrel else []
        is_last = instruction.opname in (*_RETURNS, *_RAISES, *_JUMPS) or index + 1 == len(self.names)
        return targets if is_last else [*targets, index + 1]

    def _role(self, index: int) -> str:
        """Tell apart the instructions that have one position in the source, but are not copies of each other."""
        if self.names[index] not in (*_CALLS, "WITH_EXCEPT_START"):
            return "other"
        # In `with open(path):`, the calls of `open` and of `__exit__` can have the same position.
        following = self.names[index + 1 : index + 3]
        return "manager" if "BEFORE_WITH" in following or "LOAD_SPECIAL" in following else "call"


def is_application(frame: FrameType, package: str) -> bool:
    """Return whether a frame is not that of a library. The task's own `package` may be installed like one."""
    name, path = str(frame.f_globals.get("__name__")).partition(".")[0], frame.f_code.co_filename
    is_installed = "site-packages" in path or "dist-packages" in path or name in sys.stdlib_module_names
    is_generated = path.startswith("<")
    return name != "echomq" and (name == package or not (is_installed or is_generated))


class _History:
    """What the samples have shown of one call. A recursive call, such as a retry of urllib3, continues the outer one.

    Attributes:
        age_s: For how long it has been on the stack.
        busy_s: For how much of that time the thread was running Python code, and not waiting in one place.
        offsets: The instructions at which it was seen.
        has_looped: Whether it has gone back to before one of them.
    """

    def __init__(self, outer: "_History | None" = None) -> None:
        self.outer = outer
        self.age_s: float = 0.0 if outer is None else outer.age_s
        self.busy_s = 0.0
        self.offsets = frozenset[int]()
        self.has_looped = False

    def is_repeating(self, offset: int) -> bool:
        """Return whether an instruction would begin another turn of the loop or the recursion that takes the time."""
        return (self.has_looped and offset in self.offsets) or (self.outer is not None and offset in self.outer.offsets)


class SafePointFinder:
    """Follows one thread from the request to stop until the exception. Stacks list the innermost frame first.

    Args:
        package: The top-level package of the task.
        max_wait_s: How long a library's function may take before its own safe points count.
    """

    def __init__(self, package: str, max_wait_s: float) -> None:
        self._package = package
        self._max_wait_s = max_wait_s
        self._histories: dict[FrameType, _History] = {}
        self._position: object = None

    def sample(self, stack: Sequence[FrameType], elapsed_s: float) -> list[FrameType]:
        """Record where the thread is, and return the frames that may reach a safe point."""
        previous, self._position = self._position, [(frame, frame.f_lasti) for frame in stack[:1]]
        for frame in self._histories.keys() & stack:
            history = self._histories[frame]
            history.age_s += elapsed_s
            history.busy_s += elapsed_s if self._position != previous else 0
        histories, by_function = dict[FrameType, _History](), dict[CodeType, _History]()
        for frame in reversed(stack):
            history = self._histories.get(frame) or _History(by_function.get(frame.f_code))
            histories[frame] = by_function[frame.f_code] = history
            if elapsed_s:  # The first sample is taken on the event loop, which should not analyze the whole stack.
                history.offsets |= {site_of(frame).offset}
        self._histories = histories
        return [frame for frame in stack if self._is_candidate(frame)]

    def is_safe(self, stack: Sequence[FrameType]) -> bool:
        """Return whether the exception may take the place of the thread's next instruction."""
        frame, site = stack[0], site_of(stack[0])
        history = self._histories.get(frame) or _History()
        if site.returns:
            return self._may_replace_return(stack)
        is_overdue = history.age_s >= self._max_wait_s
        history.has_looped |= is_overdue and site.offset < max(history.offsets, default=0)
        if not site.is_safe_point or site.region is Region.FINALLY:
            return False
        if site.region is Region.BODY and is_application(frame, self._package):
            return is_overdue or not _is_cleaning_up(stack)
        # A call that was merely blocked is left to finish, because it is probably about to.
        return (is_overdue and history.is_repeating(site.offset)) or history.busy_s >= self._max_wait_s

    def _is_candidate(self, frame: FrameType) -> bool:
        is_overdue = self._histories[frame].age_s >= self._max_wait_s
        return is_overdue or is_application(frame, self._package) or self._is_last_chance(frame)

    def _may_replace_return(self, stack: Sequence[FrameType]) -> bool:
        return len(stack) > 1 and self._is_last_chance(stack[0]) and not _is_cleaning_up(stack[1:])

    def _is_last_chance(self, frame: FrameType) -> bool:
        """Return whether the caller's next safe point would come too late once this frame has returned."""
        if (caller := frame.f_back) is None or (history := self._histories.get(caller)) is None:
            return False
        if history.busy_s >= 2 * self._max_wait_s:  # The loop is in native code, as in `list(map(...))`.
            return True
        involves_application = is_application(frame, self._package) or is_application(caller, self._package)
        return involves_application and site_of(caller).ends_block  # As in `try: return fetch()`.


def _is_cleaning_up(stack: Sequence[FrameType]) -> bool:
    return any(site_of(frame).region is not Region.BODY or frame.f_code.co_name == "__del__" for frame in stack)
