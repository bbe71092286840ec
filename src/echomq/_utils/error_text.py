"""The start of a stored error, which scripts and tools read: a cause such as `expired:`, and an exception class.

A task can put any text in its error, often that of its own users. Pass such text through `escape_error`.
"""

import re
from typing import Final

from echomq.errors import CANCELLED, COMPENSATED, DEADLOCK, EXPIRED, UNDO_INCOMPLETE, UNFINISHED_MOVE

CIPHERTEXT_TAG: Final = '{"$echomq":"encrypted"'
"""How every encrypted value begins."""

_CAUSES: Final = (CANCELLED, COMPENSATED, DEADLOCK, EXPIRED, UNDO_INCOMPLETE, UNFINISHED_MOVE, "interrupted", "refused")
_CAUSE: Final = re.compile(rf"(?:{'|'.join(_CAUSES)})(?:: ?|$)", re.MULTILINE)
_ERROR_TYPE: Final = re.compile(
    r"((?:[\w<>]+\.)+\w+|[A-Z]\w*(?:Error|Exception|Group|Exit|Interrupt|Iteration))(?::|$)", re.MULTILINE
)
_CAUSES_BEFORE_TYPE: Final = re.compile(rf"(?:(?:{COMPENSATED}|{UNDO_INCOMPLETE}|{DEADLOCK}): )*")


def split_cause(error: str) -> tuple[str, str]:
    """Split a stored error into its cause with the colon, which is empty if it has none, and the rest."""
    end = match.end() if (match := _CAUSE.match(error)) else 0
    return error[:end], error[end:]


def is_deadlock(error: str) -> bool:
    """Return whether a stored error is that of a deadlocked lane, also if the job has cleaned up since."""
    return f"{DEADLOCK}: " in _CAUSES_BEFORE_TYPE.match(error)[0]  # type: ignore[index]  # It can match nothing.


def error_type(error: str | None) -> str | None:
    """Return the exception class that an error names, if any."""
    match = _ERROR_TYPE.match(_CAUSES_BEFORE_TYPE.sub("", error or "", count=1))
    return None if match is None else match[1]


def escape_error(text: str, *, names_class: bool = True) -> str:
    """Keep the application's text from being read as a cause or, unless it `names_class`, as an exception class."""
    is_ambiguous = _CAUSE.match(text) or (not names_class and _ERROR_TYPE.match(text))
    return escape_ciphertexts(f"failed: {text}" if is_ambiguous else text)


def escape_ciphertexts(text: str) -> str:
    """Keep any part of the application's text from being read as an encrypted value."""
    return text.replace(CIPHERTEXT_TAG, "{ " + CIPHERTEXT_TAG[1:])
