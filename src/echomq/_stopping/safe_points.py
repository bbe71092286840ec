"""Decide where the exception that stops a sync job may be raised in the job's thread.

When a sync task times out or is cancelled, `interrupts.py` traces its thread, and asks `SafePointFinder.is_safe` before
each bytecode instruction whether to raise the exception there. A wrong choice could leave a lock or a connection pool
broken for other jobs. *Application* means the user's own code here, and *library* means all other code.

Code expects that a call can fail, but not that any instruction can. So **the exception takes the place of the next call
that the application makes**, outside its cleanup code (`except`, `finally` and `__exit__`). If a task runs `fetch(url);
save()` and times out during `fetch`, the exception is raised instead of calling `save`. A library's function therefore
runs to its end, and leaves its locks and pools in order. The start of a loop iteration (a *turn*) counts like a call.
`find_sites` finds these *safe points* in a function's bytecode.

A library can also compute or poll for minutes. Waiting that long would force the worker to replace its process.
`SafePointFinder` therefore samples the thread's stack. After a while, it also accepts the safe points inside the
library functions that have not returned. The short calls that such a function makes still run to their end.

The end of a `try` or `with` block is a safe point too, so that the block can see a stop that came during its last call.
That call may have acquired something, though, as in a helper with `try: return pool.get()`. Raising there would leak
the connection. The end of a block is therefore skipped if the code that follows, in this function or in its callers, is
about to take ownership of the result. The end of a `with` block is not skipped, because any context manager other than
a lock may commit a transaction there.

A task may run an event loop of its own, which would keep an exception from a coroutine to itself. The loop's safe point
is between two of its callbacks, from where the exception reaches the caller of `asyncio.run`.
"""

import bisect
import dis
import functools
import inspect
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from enum import Enum, auto
from itertools import dropwhile
from types import CodeType, FrameType, MemberDescriptorType
from typing import Any, Final, NamedTuple

NEWEST_KNOWN_PYTHON: Final = (3, 15)
"""Bytecode changes in every version. Raise this number only once the tests of this module pass on the new version."""

_CALLS: Final = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_RETURNS: Final = ("RETURN_VALUE", "YIELD_VALUE")
_RAISES: Final = ("RAISE_VARARGS", "RERAISE")
_JUMPS: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_TESTS: Final = ("LOAD_", "TO_BOOL", "COMPARE_OP", "IS_OP", "CONTAINS_OP")
"""The prefixes of the instructions that make up a simple condition, such as `client is None`."""
_FILLERS: Final = ("NOP", "NOT_TAKEN", "EXTENDED_ARG")
"""These cannot fail, so the compiler may leave them out of the `try` block that surrounds them."""
_UNREPORTED: Final = {"RESUME": 1, "END_FOR": 2}
"""How many instructions Python can pass without telling a tracer, beginning with one of these."""
_VARIABLE_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL")
_NOT_TRANSACTIONS: Final = (
    type(threading.Lock()),
    type(threading.RLock()),
    threading.Condition,
    threading.Semaphore,
    nullcontext,
)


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
        is_call_or_turn: Whether it is a call, or begins a turn of a loop.
        is_turn: Whether it begins a turn of a loop.
        ends_block: Whether it is the last chance for a `try` or `with` block to see a stop that came during its call.
        exited_managers: The context managers that can exit after it, apart from those that cleanup code has entered.
            Each is given by its name, as in `("self", "lock")`, or is empty if it is any other expression.
        tests_loop: Whether it begins a turn of a loop with a condition, which may end the loop.
        leads_to_return: Whether the function can return or yield after it, without another call.
        leads_to_owner: Whether the function can take ownership of a result after it, without another call. A function
            does that by entering a `try` or `with` block, or by storing the result where cleanup code can find it.
        returns: Whether it passes a value to the caller.
        ends_handler: Whether it ends an `except` clause that does not raise.
        next_offsets: The instructions that the function can execute next, including the handler.
        handler_offset: Where the function continues if the instruction raises. None if the exception leaves it.
    """

    offset: int
    region: Region
    is_call_or_turn: bool = False
    is_turn: bool = False
    ends_block: bool = False
    exited_managers: tuple[tuple[str, ...], ...] = ()
    tests_loop: bool = False
    leads_to_return: bool = False
    leads_to_owner: bool = False
    returns: bool = False
    ends_handler: bool = False
    next_offsets: frozenset[int] = frozenset()
    handler_offset: int | None = None

    @property
    def is_safe_point(self) -> bool:
        """Whether the exception can take its place, depending on the region and on the rest of the stack."""
        return self.is_call_or_turn or self.ends_block


def can_read_bytecode() -> bool:
    """Return whether this module knows the bytecode of the running Python. If not, nothing else in it may be used."""
    return sys.version_info[:2] <= NEWEST_KNOWN_PYTHON


def site_of(frame: FrameType) -> Site:
    """Return the instruction that a frame is executing, or is about to."""
    sites = find_sites(frame.f_code)
    return sites[bisect.bisect_left(sites, (frame.f_lasti + 1,)) - 1]


@functools.lru_cache(maxsize=256)
def find_sites(code: CodeType) -> list[Site]:
    """Describe each instruction of a function, in order."""
    listing = _Listing(code)
    regions, loop_starts = listing.find_regions(), listing.find_loop_starts()
    calls, loop_tests = listing.find_calls(), {index for index in loop_starts if listing.is_condition(index)}
    # A pending stop is raised at the next of these instructions at the latest, so the searches below end there. Calls
    # in cleanup code and the conditions of loops are left out, because a stop lets those run.
    barriers = {index for index in calls if regions[index] is Region.BODY} | (loop_starts - loop_tests)
    stores = listing.find_stores_for_cleanup(regions)
    before_return = listing.find_leading_to(lambda _, after: listing.names[after] in _RETURNS, barriers)
    before_owner = listing.find_leading_to(lambda at, after: after in stores or listing.enters(at, after), barriers)
    # The end of a block is not a safe point if another block follows without a call in between. The second block may be
    # the one that releases what the first acquired.
    block_ends = listing.find_block_ends() - stores - listing.find_leading_to(listing.enters, calls | barriers)
    exits = listing.find_exited_managers(regions)
    sites = [
        Site(
            each.offset,
            regions[index],
            is_call_or_turn=index in calls or index in loop_starts,
            is_turn=index in loop_starts,
            ends_block=index in block_ends,
            exited_managers=exits.get(index, ()),
            tests_loop=index in loop_tests,
            leads_to_return=index in before_return,
            leads_to_owner=index in before_owner,
            returns=each.opname in _RETURNS,
            ends_handler=each.opname == "POP_EXCEPT" and listing.names[index + 1] != "RERAISE",
            next_offsets=listing.find_next_offsets(index),
            handler_offset=listing.find_handler_offset(index),
        )
        for index, each in enumerate(listing.instructions)
    ]
    # A frame can also be at a filler. Give each the region FINALLY, in which the exception is never raised.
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
            # Each block has two handlers. The first runs the clauses, and begins with PUSH_EXC_INFO. The second covers
            # the first, and begins with COPY. An instruction in the block's body is under both, and an instruction in
            # a clause only under the second. So the difference counts the clauses around the instruction.
            depths[source].add(len(self._enclosing(index, "COPY")) - len(self._blocks(index)))
        return [
            Region.BODY if found == {0} else Region.EXCEPT if len(found) == 1 else Region.FINALLY
            for found in map(depths.__getitem__, sources)
        ]

    def find_loop_starts(self) -> set[int]:
        """Return the instructions that a loop jumps back to."""
        jumps = [each for each in self.instructions if "JUMP_BACKWARD" in each.opname]
        return {self._index_at(each.argval) for each in jumps if "NO_INTERRUPT" not in each.opname}

    def is_condition(self, index: int) -> bool:
        """Return whether an instruction begins a simple condition."""
        return "POP_JUMP" in next(name for name in self.names[index:] if not name.startswith(_TESTS))

    def find_calls(self) -> set[int]:
        """Return the instructions that make a call."""
        return {index for index, name in enumerate(self.names) if name in _CALLS}

    def find_block_ends(self) -> set[int]:
        """Return the last instructions of the `try` and `with` blocks that make a call."""
        blocks = [self._blocks(index) for index in range(len(self.names))]
        with_calls = {block for index in self.find_calls() for block in blocks[index]}
        return {
            index
            for index, name in enumerate(self.names)
            if name != "POP_EXCEPT"  # Skipping POP_EXCEPT would leave the thread handling an old exception.
            and any((blocks[index] - blocks[after]) & with_calls for after in self._successors(index))
        }

    def find_exited_managers(self, regions: list[Region]) -> dict[int, tuple[tuple[str, ...], ...]]:
        """Return the last instructions of the `with` blocks that make a call, each with the managers that it exits."""
        blocks = [self._blocks(index) for index in range(len(self.names))]
        with_calls = {block for index in self.find_calls() for block in blocks[index]}
        in_body = {
            block for inside, region in zip(blocks, regions, strict=True) if region is Region.BODY for block in inside
        }
        starts = {block: index for index in reversed(range(len(blocks))) for block in blocks[index]}
        managers = {
            block: self._name_manager(start)
            for block, start in starts.items()
            if block in with_calls & in_body and self.names[block + 1] == "WITH_EXCEPT_START"
        }
        exits = {}
        for index, inside in enumerate(blocks):
            left = {block for after in self._successors(index) for block in inside - blocks[after] if block in managers}
            if left:
                exits[index] = tuple(managers[block] for block in left)
        return exits

    def _name_manager(self, start: int) -> tuple[str, ...]:
        """Return the variable and the attributes after `with`, given the first instruction in the block."""
        if self.names[start - 2 : start] != ["LOAD_SPECIAL", "CALL"]:
            return ()
        last = index = max(each for each in range(start - 1) if self.names[each] == "COPY") - 1
        while self.names[index] == "LOAD_ATTR":
            index -= 1
        # A jump into the name or to its end belongs to an expression such as `atomic() if is_write else lock`.
        is_name = not any(each.is_jump_target for each in self.instructions[index + 1 : last + 2])
        if not (is_name and self.names[index].startswith(_VARIABLE_LOADS)):
            return ()
        names = [each.argval for each in self.instructions[index : last + 1]]
        return tuple(name[-1] if isinstance(name, tuple) else name for name in names)

    def find_stores_for_cleanup(self, regions: list[Region]) -> set[int]:
        """Return the instructions that set an attribute, or a variable that this function's cleanup code reads."""
        read_by_cleanup = {
            variable
            for each, region in zip(self.instructions, regions, strict=True)
            if region is not Region.BODY and each.opname.startswith(_VARIABLE_LOADS)
            for variable in _variables_of(each)
        }
        return {
            index
            for index, each in enumerate(self.instructions)
            if each.opname == "STORE_ATTR"
            or (each.opname.startswith("STORE_") and read_by_cleanup & _variables_of(each))
        }

    def find_leading_to(self, is_goal: Callable[[int, int], bool], barriers: set[int]) -> set[int]:
        """Return the instructions from which the function can get to a goal without executing one of the barriers.

        Args:
            is_goal: Is given an instruction, and an instruction that can follow it.
            barriers: The instructions at which the search ends.
        """
        predecessors, pending = defaultdict[int, list[int]](list), list[int]()
        for index in range(len(self.names)):
            for after in self._successors(index):
                predecessors[after].append(index)
                if is_goal(index, after):
                    pending.append(index)
        found = set[int]()
        while pending:
            if (index := pending.pop()) not in found:
                found.add(index)
                pending += [] if index in barriers else predecessors[index]
        return found

    def enters(self, index: int, after: int) -> bool:
        """Return whether going from one instruction to the next enters a `try` or `with` block."""
        return after > index and bool(self._blocks(after) - self._blocks(index))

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
        return "manager" if "LOAD_SPECIAL" in self.names[index + 1 : index + 3] else "call"


def _variables_of(instruction: dis.Instruction) -> set[object]:
    """Return the names that an instruction loads or stores. One instruction can have two."""
    return set(instruction.argval) if isinstance(instruction.argval, tuple) else {instruction.argval}


def is_application(frame: FrameType, package: str) -> bool:
    """Return whether a frame is not that of a library. The task's own `package` may be installed like one."""
    name, path = str(frame.f_globals.get("__name__")).partition(".")[0], frame.f_code.co_filename
    is_installed = "site-packages" in path or "dist-packages" in path or name in sys.stdlib_module_names
    is_generated = path.startswith("<")
    return name != "echomq" and (name == package or not (is_installed or is_generated))


def _may_commit(frame: FrameType) -> bool:
    """Return whether a frame is at the end of a `with` block that may be a transaction."""
    return not all(_is_lock(frame, name) for name in site_of(frame).exited_managers)


def _is_lock(frame: FrameType, name: tuple[str, ...]) -> bool:
    """Look up a context manager without running any of the application's code."""
    if not name:
        return False
    value = frame.f_locals.get(name[0], frame.f_globals.get(name[0]))
    for attribute in name[1:]:
        owner, value = value, inspect.getattr_static(value, attribute, None)
        if type(value) is MemberDescriptorType:  # A slot.
            value = getattr(owner, attribute, None)
    return issubclass(type(value), _NOT_TRANSACTIONS)


def _is_asyncio(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(("asyncio.", "uvloop"))


def _is_method(frame: FrameType, *names: str) -> bool:
    return frame.f_code.co_qualname in names and _is_asyncio(frame)


def runs_callbacks(frame: FrameType) -> bool:
    """Return whether a frame is one iteration of asyncio's event loop. Other event loops have no such frame."""
    return _is_method(frame, "BaseEventLoop._run_once")


def find_event_loop(stack: Sequence[FrameType]) -> Any:
    """Return the event loop that a thread is running, or None."""
    for frame in stack:
        if _is_method(frame, "BaseEventLoop.run_forever"):
            return frame.f_locals.get("self")
        if _is_method(frame, "Runner.run"):
            return getattr(frame.f_locals.get("self"), "_loop", None)
    return None


def find_main_task(stack: Sequence[FrameType]) -> Any:
    """Return the task that `asyncio.run` or `uvloop.run` is waiting for, or None."""
    return next((frame.f_locals.get("task") for frame in stack if _is_method(frame, "Runner.run")), None)


def is_between_callbacks(stack: Sequence[FrameType]) -> bool:
    """Return whether a thread is at the safe point of its event loop, and that loop is not about to return anyway."""
    # A finished future has scheduled the callback that stops the loop. Left behind, that would stop the next run.
    return runs_callbacks(stack[0]) and site_of(stack[0]).is_turn and not is_loop_returning(stack)


def is_loop_returning(stack: Sequence[FrameType]) -> bool:
    """Return whether the event loop whose iteration begins the stack has finished the future that it was to run."""
    callers = [frame for frame in stack[1:3] if _is_method(frame, "BaseEventLoop.run_until_complete")]
    return any(frame.f_locals["future"].done() for frame in callers)


class _History:
    """What the samples of the stack have shown about one call of a function.

    A recursive call, such as a retry of urllib3, inherits the age of the outer call of the same function.

    Attributes:
        age_s: For how long it has been on the stack.
        busy_s: For how much of that time the thread was running Python code, and not waiting in one place.
        offsets: The instructions at which it was seen.
        has_looped: Whether the overdue call has jumped back to an instruction before one of the `offsets`.
        tested_loops: The loops that have been allowed to test their condition, each as its first instruction.
    """

    def __init__(self, outer: "_History | None" = None) -> None:
        self.outer = outer
        self.age_s: float = 0.0 if outer is None else outer.age_s
        self.busy_s = 0.0
        self.offsets = frozenset[int]()
        self.has_looped = False
        self.tested_loops: set[int] = set()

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

    def is_safe(self, stack: Sequence[FrameType], *, keeps_result: bool) -> bool:
        """Return whether the exception may take the place of the thread's next instruction.

        Args:
            stack: The frames of the task, or of its current step.
            keeps_result: Whether the outermost function's result is still wanted after a stop, as a step's result is.
        """
        frame, site = stack[0], site_of(stack[0])
        history = self._histories.get(frame) or _History()
        if site.returns:
            return self._may_replace_return(stack, keeps_result=keeps_result)
        is_overdue = history.age_s >= self._max_wait_s
        history.has_looped |= is_overdue and site.offset < max(history.offsets, default=0)
        if _is_asyncio(frame):  # Anywhere else, the loop could lose a callback, and wait forever for its coroutine.
            return is_between_callbacks(stack) and self.may_end_event_loop(stack, keeps_result=keeps_result)
        if is_application(frame, self._package) and not site.is_call_or_turn and _may_commit(frame):
            return self._may_roll_back(stack, keeps_result=keeps_result)
        if not site.is_safe_point or site.region is Region.FINALLY:
            return False
        if site.tests_loop and site.offset not in history.tested_loops:
            history.tested_loops.add(site.offset)  # The loop may be about to end, as in `while client is None:`.
            return False
        if not site.is_call_or_turn and self._is_handing_over(stack, keeps_result=keeps_result):
            return False
        if site.region is Region.BODY and is_application(frame, self._package):
            return is_overdue or not _is_cleaning_up(stack)
        # This is a library's function or an `except` clause. Interrupt it only if it keeps repeating or computing. A
        # call that was merely blocked is left to finish, because it is probably about to.
        return (is_overdue and history.is_repeating(site.offset)) or history.busy_s >= self._max_wait_s

    def may_end_event_loop(self, stack: Sequence[FrameType], *, keeps_result: bool) -> bool:
        """Return whether to end the event loop whose frames begin the stack.

        The task's own loop ends at once. The loop of a library, a step or cleanup code first gets its time to finish.
        """
        callers = [*dropwhile(_is_asyncio, stack)]
        if any(map(self._is_overdue, stack[: len(stack) - len(callers)])):
            return True
        is_own = bool(callers) and is_application(callers[0], self._package)
        return is_own and not (keeps_result or _is_cleaning_up(stack[1:]))

    def _is_overdue(self, frame: FrameType) -> bool:
        return frame in self._histories and self._histories[frame].age_s >= self._max_wait_s

    def _is_candidate(self, frame: FrameType) -> bool:
        is_own = is_application(frame, self._package)
        return is_own or self._is_overdue(frame) or self._is_last_chance(frame) or runs_callbacks(frame)

    def _may_roll_back(self, stack: Sequence[FrameType], *, keeps_result: bool) -> bool:
        """Return whether to raise at the end of the innermost function's `with` block, which may be a transaction.

        The transaction of cleanup code commits. So does one that ends a step, because the step is then recorded.
        """
        if keeps_result and all(site_of(frame).leads_to_return for frame in stack):
            return False
        return not _is_cleaning_up(stack[1:])

    def _may_replace_return(self, stack: Sequence[FrameType], *, keeps_result: bool) -> bool:
        """Return whether to raise instead of returning, because the caller's next safe point would come too late."""
        is_own = is_application(stack[0], self._package)
        for index, caller in enumerate(stack[1:], start=1):
            # As in `with atomic(): return save()`, or under `@atomic` and any decorators that only return the result.
            is_own_caller = is_application(caller, self._package)
            if (is_own or is_own_caller) and _may_commit(caller):
                return self._may_roll_back(stack[index:], keeps_result=keeps_result)
            if is_own_caller or not (is_own and site_of(caller).leads_to_return):
                break
        if len(stack) < 2 or not self._is_last_chance(stack[0]) or _is_cleaning_up(stack[1:]):
            return False
        if self._loops_natively(stack[1]):
            return True
        return site_of(stack[1]).ends_block and not self._is_handing_over(stack[1:], keeps_result=keeps_result)

    def _is_handing_over(self, stack: Sequence[FrameType], *, keeps_result: bool) -> bool:
        """Return whether the innermost function is about to return, and a caller will then own what it has acquired.

        If the exception is going to replace the caller's next call before that, waiting would save nothing.
        """
        if not site_of(stack[0]).leads_to_return:
            return False
        for index, caller in enumerate(stack[1:], start=1):
            if not keeps_result and not any(is_application(frame, self._package) for frame in stack[index:]):
                return False  # The task itself is returning, to a library's decorator.
            site = site_of(caller)
            if site.leads_to_owner:
                return True
            if not site.leads_to_return:
                # A library's function continues, as `ExitStack.enter_context` does, and may register the result.
                return not is_application(caller, self._package)
        return keeps_result

    def _loops_natively(self, frame: FrameType) -> bool:
        """Return whether a frame's time goes to a loop in native code, as in `list(map(...))`."""
        return frame in self._histories and self._histories[frame].busy_s >= 2 * self._max_wait_s

    def _is_last_chance(self, frame: FrameType) -> bool:
        """Return whether the caller's next safe point would come too late once this frame has returned."""
        if (caller := frame.f_back) is None or caller not in self._histories:
            return False
        if self._loops_natively(caller):
            return True
        involves_application = is_application(frame, self._package) or is_application(caller, self._package)
        site = site_of(caller)
        return involves_application and (site.ends_block or bool(site.exited_managers))  # As in `try: return fetch()`.


def _is_cleaning_up(stack: Sequence[FrameType]) -> bool:
    return any(site_of(frame).region is not Region.BODY or frame.f_code.co_name == "__del__" for frame in stack)
