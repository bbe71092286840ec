"""Decide whether registering a name twice, such as a task name or a type name, is a reload or a conflict.

When a notebook cell or a reloaded module runs again, it registers the same tasks again. The new registrations replace
the old ones. A duplicate from the same run of the module, or from another module, replaces nothing.

To tell these cases apart, each registration is stored with a `Declaration`, which records the code that made it.
"""

import inspect
from types import CodeType
from typing import NamedTuple, Self


class Declaration(NamedTuple):
    """What was registered, and by which top-level code.

    Attributes:
        subject: The qualified name of the function or class, or another key.
        module: The innermost module whose top-level code was running, or "" if there was none.
        code: The code object of that top-level code. Reloading a module or running a cell creates a new code object,
            even if the source is the same.
    """

    subject: str
    module: str
    code: CodeType | None

    @classmethod
    def of(cls, subject: object) -> Self:
        """Describe the declaration of a function, class or key that the caller is making."""
        frame = inspect.currentframe()
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        name = getattr(subject, "__qualname__", None)
        key = repr(subject) if name is None else f"{getattr(subject, '__module__', '')}.{name}"
        return cls(key, "", None) if frame is None else cls(key, str(frame.f_globals.get("__name__", "")), frame.f_code)

    def replaces(self, earlier: "Declaration") -> bool:
        """Return whether a new run of the same module declares the same subject again."""
        return (self.subject, self.module) == (earlier.subject, earlier.module) and self.code is not earlier.code

    def add_to[T](self, items: "list[tuple[T, Declaration]]", value: T) -> "list[tuple[T, Declaration]]":
        """Return the items with `value` in place of the first item that this declaration replaces, or else last."""
        index = next((index for index, (_, earlier) in enumerate(items) if self.replaces(earlier)), len(items))
        return [*items[:index], (value, self), *items[index + 1 :]]
