"""Hide secrets in the job data that people see: in the dashboard, the CLI and the worker's log.

Stored data is never changed. The input is untrusted, so every pattern takes linear time: it either consumes what it
has scanned, or cannot start again inside it.
"""

import inspect
import logging
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, TypeVar, cast, overload

from echomq.errors import InvalidOptionError

__all__ = [
    "REDACTED",
    "RedactHook",
    "RedactLogFilter",
    "Redactor",
    "import_hook",
    "is_sensitive",
    "redact",
    "redact_for_log",
]

T = TypeVar("T")

REDACTED: Final = "[redacted]"
"""Shown in place of a hidden value."""

RedactHook = Callable[[str | None, dict[str, Any]], Mapping[str, Any]]
"""Takes a task name, which is None if unknown, and a copy of some job data by name. Returns what may be shown."""

_HOOK_VARIABLE: Final = "ECHOMQ_REDACT"
_MAX_DEPTH: Final = 32
_MAX_NAME_LENGTH: Final = 200
_MAX_LOGGED_LENGTH: Final = 64 * 1024
_MAX_SECRET_LENGTH: Final = 8 * 1024
_MIN_TOKEN_LENGTH: Final = 20
_WORD: Final = re.compile(r"[A-Z]{2,}+s(?![a-z])|[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
# These parts mark a secret anywhere in a name, whatever separates its words.
_SENSITIVE_PART: Final = re.compile(
    r"passw(or)?d|passphrase|passcode|secret(?!ar)|credential|authorization|cookie|mnemonic|seedphrase|accesssignature"
    r"|(api|access|private|signing|encryption)key|cardnumber|(token|jwt|sessionid|sessionkey)$"
)
# These only do as its last words, so that `passenger`, `pin_id` and `token_count` stay visible.
_SENSITIVE_ENDING: Final = re.compile(
    r"""
    (?:^|_)
    (?: (?:db)?(?:pass|pwd?) | pin | [th]?otp | cv[vc] | ssn | dsn | auth | bearer | creds | jwt | psk | token(?!s)
      | csrf | xsrf | (?:php)?sessid | conn(?:ection)?_?str(?:ing)?
      | (?:account|app|auth|client|consumer|decryption|hmac|licen[cs]e|master|priv|sas|shared|ssh|subscription)_?key
      | (?:access|auth|backup|mfa|recovery|reset|security|verification)_?code
    )s?
    (?:_(?:b|base|bytes|code|confirm|confirmation|hash|header|hex|number|pem|str|string|value)s?)?$
    """,
    re.VERBOSE,
)
# These are secrets unless the value is a number, or the name says that it is one.
_SECRET_OR_NUMBER: Final = re.compile(r"(?:^|_)sig$|tokens$")
_COUNT: Final = re.compile(r"(?:^|_)(?:max|min|n|num|total|input|output|prompt|completion)_(?:[a-z]+_)?tokens$")
_NUMBER: Final = re.compile(r"\d{1,9}(?![\w%+/=-]|\.\w)")
_SENSITIVE_IN_QUERY: Final = re.compile(r"key|sig|pass|.*signature", re.IGNORECASE)

# Secrets that are recognized by their form. The group that matches is kept.
_SECRET: Final = re.compile(
    r"""
    (://[^\s:/"\[]*+:) (?!\d{1,5}[/?\#]) (?:(?!://)[^\s"])+ (?=@)   # The password of a URL, but not a port.
    | (://) [\w-]{16,}+ (?=@)                                       # A token in place of the username.
    | (\b[Bb]earer\ ) (?!(?i:tokens?|auth|authentication|scheme)(?![\w.-]\w)) [\w.~+/=-]++
    | (\bBasic\ ) (?=[A-Za-z0-9+/][a-z]*+[A-Z0-9+/]) (?:[A-Za-z0-9+/]{4}){2,}+ (?:[A-Za-z0-9+/]{2,3}={1,2})? (?![\w-])
    | (hooks\.slack\.com/services/ | discord\.com/api/webhooks/) [\w/-]++
    | (?<![\w-]) (?:                                                # The prefixes that providers give their tokens.
        A[KS]IA[A-Z0-9]{16}\b                                       # AWS
        | (?: gh[opsur]_ | github_pat_ | glpat- | xox[a-z]- | xapp-  # GitHub, GitLab and Slack
            | [rs]k_(?:live|test)_ | whsec_ | shp(?:at|ss)_         # Stripe and Shopify
            | AIza | ya29\. | GOCSPX- | pypi-AgE                    # Google and PyPI
          ) [\w-]{16,}+
        | sk-[\w-]{32,}+ | (?:hf|npm)_[A-Za-z0-9]{30,}+             # OpenAI, Anthropic, Hugging Face and npm
        | SG\.[\w-]{16,}+\.[\w-]{16,}+                              # SendGrid
      )
    | (?<![\w-]) eyJ[\w-]++\.[\w-]++\.[\w.-]*+                      # A JSON Web Token.
    | (-----BEGIN\ [A-Z\ ]{0,20}PRIVATE\ KEY(?:\ BLOCK)?-----) (?:[^-]|-(?!----))*+
    """,
    re.VERBOSE,
)
# What precedes a value in text.
_LABEL: Final = re.compile(
    r"""
    (?<![\w-]) (?P<name>[\w-]++)
    (?: (?:\\{0,7}["'])? (?:\]|%5D)? (?: (?P<assignment>\ =\ ) | =>\ ? | =(?!=) )
      | \\{0,7}["'] \ ?:\s{0,40}+ (?=b?\\{0,7}["']|[\d\[{(]|[\w.]{1,80}\()
      | (?P<pair>\\{0,7}["'],\ ?) (?=b?\\{0,7}["'])
      | (?P<colon>:(?!//)[\ \t]{0,40}+)
    )
    | (?<![\w-]) (?P<option>--[\w-]++)\ (?!-)
    """,
    re.VERBOSE,
)
_PAIR_START: Final = re.compile(r"""[(\[]b?\\*["']\Z""")
_EXCEPTION_NAME: Final = re.compile(r"\w*(Error|Exception|Warning)|(Invalid|Expired|Missing|Bad|No)[A-Z]\w*")
_QUOTED_VALUE: Final = re.compile(r"""b?(\\{0,7}["'])(?P<value>(?:(?!\1)(?:\\.|.))*+)""")
_QUERY_VALUE: Final = re.compile(r"""[^\s&#"']*+""")
_HEADER_VALUE: Final = re.compile(r"""(?:="[^"\n]*+"|[^\r\n"'])*+""")
_BARE_VALUE: Final = re.compile(r"""(?:(?!&[\w-]{1,64}=|["'\\,;)\]}>]{1,8}(?:\s|\Z)|",)\S)*+""")
_CALL: Final = re.compile(r"(?:await )?[\w.]*+(?=[(\[{])")
_BRACKET: Final = re.compile(r"""(?P<open>[(\[{])|(?P<close>[)\]}])|(?P<frame>\n +File ")|(["'])(?:\\.|(?!\4).)*+.?""")

_log: Final = logging.getLogger("echomq")


def redact(value: T) -> T:
    """Return a copy of text, bytes or nested data in which whatever looks like a secret is replaced by `REDACTED`.

    Redact text before truncating it, because part of a secret may not be recognized.
    """
    return cast("T", _redact(value, 0))


def redact_for_log(text: str, apply: Callable[[str], str] = redact) -> str:
    """Apply a redaction, after shortening a long text, which would block the event loop for a second per MB."""
    if len(text) <= _MAX_LOGGED_LENGTH:
        return apply(text)
    # The cut may have left part of a secret, which is no longer recognized.
    return f"{apply(text[:_MAX_LOGGED_LENGTH])[:-_MAX_SECRET_LENGTH]} … ({len(text)} characters)"


def is_sensitive(name: object, *, is_number: bool = False) -> bool:
    """Return whether the name of an argument, field or header suggests that its value is a secret."""
    if isinstance(name, bytes):
        name = name.decode("latin-1")
    return isinstance(name, str) and _is_sensitive(name[-_MAX_NAME_LENGTH:], is_number)


class Redactor:
    """Applies the application's hook and then `redact`. If the hook fails, every value is hidden.

    The hook defaults to the function that `ECHOMQ_REDACT` names. An invalid one raises `InvalidOptionError`.
    """

    def __init__(self, hook: RedactHook | None = None) -> None:
        if hook is None and (path := os.environ.get(_HOOK_VARIABLE)):
            hook = import_hook(_HOOK_VARIABLE, path)
        self._hook = None if hook is None else _check_hook("redact", hook)

    def __call__(self, task: str | None, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return what may be shown of a job's arguments or headers."""
        try:
            return redact({**(values if self._hook is None else self._hook(task, _copy(values)))})
        except Exception as error:
            # The message could quote the data.
            _log.error("Hiding all data of a job of task %r: redaction raised %s", task, type(error).__name__)
            return dict.fromkeys(values, REDACTED)

    def value(self, task: str | None, name: str, value: object) -> object:
        """Return what may be shown of a single value, such as the "result".

        The hook receives `{name: value}`. It first receives a dict by itself, so that rules for arguments apply to it.
        """
        if self._hook is not None and isinstance(value, Mapping):
            value = self(task, value)
        return self(task, {name: value}).get(name, REDACTED)

    @overload
    def text(self, task: str | None, name: str, text: str) -> str: ...
    @overload
    def text(self, task: str | None, name: str, text: str | None) -> str | None: ...
    def text(self, task: str | None, name: str, text: str | None) -> str | None:
        """Return what may be shown of an "error", a "log" line or a "progress" message."""
        return text and str(self.value(task, name, text))


class RedactLogFilter(logging.Filter):
    """Hides secrets in the message and the traceback of log records, by the same rules as the dashboard.

    The worker's own handler and its job events do this already. Add the filter to your handlers to cover the records
    of your code and of libraries. A handler that reads `exc_info` or `extra` still sees the original values.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Change the record. Never rejects it."""
        with suppress(Exception):  # The handler reports a record that cannot be formatted.
            if (shown := redact_for_log(message := record.getMessage())) != message:
                record.msg, record.args = shown, ()
        with suppress(Exception):
            if record.exc_text:
                record.exc_text = redact_for_log(record.exc_text)
            elif record.exc_info:
                text = "".join(traceback.format_exception(*record.exc_info)).rstrip("\n")
                record.exc_text = None if (shown := redact_for_log(text)) == text else shown
        return True


def import_hook(option: str, path: str) -> RedactHook:
    """Import the hook that an option gives as `module:function`, or raise `InvalidOptionError`."""
    if (cwd := str(Path.cwd())) not in sys.path:
        sys.path.append(cwd)
    try:
        hook = pkgutil.resolve_name(path)
    except (ImportError, AttributeError, ValueError) as error:
        expected = "the import path of a function, such as shop.jobs:redact"
        raise InvalidOptionError(option, path, expected, hint=f"Cannot import it: {error}") from error
    return _check_hook(option, hook)


def _check_hook(option: str, hook: RedactHook) -> RedactHook:
    if not callable(hook) or inspect.iscoroutinefunction(hook):
        raise InvalidOptionError(option, hook, "a sync function that takes a task name and a dict")
    return hook


def _copy(value: Any) -> Any:
    """Copy the containers, so that a hook can change them in place."""
    if isinstance(value, Mapping):
        return {key: _copy(item) for key, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value


@lru_cache(maxsize=1024)
def _is_sensitive(name: str, is_number: bool) -> bool:
    words = "_".join(_WORD.findall(name)).lower()
    if _SENSITIVE_PART.search(words.replace("_", "")) or _SENSITIVE_ENDING.search(words):
        return True
    return not is_number and _SECRET_OR_NUMBER.search(words) is not None and _COUNT.search(words) is None


def _redact(value: Any, depth: int) -> Any:
    if isinstance(value, str):
        return _redact_text(value)
    if isinstance(value, bytes):
        return _redact_text(value.decode("latin-1")).encode("latin-1")
    if not isinstance(value, dict | list | tuple | set | frozenset | Mapping):
        return value
    if depth >= _MAX_DEPTH:
        return REDACTED
    if isinstance(value, Mapping):
        hides_value = any(_is_label(value.get(field)) for field in ("name", "key", "$echomq"))
        return {
            _redact(key, depth + 1): (
                REDACTED
                if is_sensitive(key, is_number=isinstance(item, int | float)) or (hides_value and key == "value")
                else _redact(item, depth + 1)
            )
            for key, item in value.items()
        }
    items, is_secret = [], False
    for item in value:
        items.append(REDACTED if is_secret else _redact(item, depth + 1))
        # The name in a pair, as in a list of headers, or an option in a command line.
        is_secret = _is_label(item) and (len(value) == 2 or (isinstance(item, str) and item.startswith("--")))
    return next(cls for cls in (list, tuple, set, frozenset) if isinstance(value, cls))(items)


def _is_label(item: object) -> bool:
    """Return whether an item is a sensitive name and nothing else, unlike a sentence that mentions a password."""
    text = item.decode("latin-1") if isinstance(item, bytes) else item
    return isinstance(text, str) and is_sensitive(text) and re.fullmatch(r"[\w-]+", text) is not None


def _redact_text(text: str) -> str:
    if len(text) < _MIN_TOKEN_LENGTH and text.isalnum():
        return text
    text = _SECRET.sub(lambda match: (match[match.lastindex] if match.lastindex else "") + REDACTED, text)
    parts: list[str] = []
    copied = position = 0
    while (label := _LABEL.search(text, position)) is not None:
        start, position = _find_secret(text, label)
        if position > start:
            parts += text[copied:start], REDACTED
            copied = position
    return "".join(parts) + text[copied:]


def _find_secret(text: str, label: re.Match[str]) -> tuple[int, int]:
    """Return the span of the value that follows a label. It is empty if the value may be shown."""
    name, start = (label["name"] or label["option"])[-_MAX_NAME_LENGTH:], label.end()
    before = text[max(label.start() - 10, 0) : label.start()]
    is_query = before.endswith(("?", "&")) and label[0].endswith("=")
    is_number = _NUMBER.match(text, start) is not None
    if (
        not (_is_sensitive(name, is_number) or (is_query and _SENSITIVE_IN_QUERY.fullmatch(name)))
        or (label["pair"] and not name.startswith("--") and not _PAIR_START.search(before))
        or (label["colon"] and _EXCEPTION_NAME.fullmatch(name))
    ):
        return start, start
    if quoted := _QUOTED_VALUE.match(text, start):
        return quoted.span("value")
    end = start
    if call := _CALL.match(text, start):
        if label["assignment"] and call[0]:  # A line of code in a traceback.
            return start, start
        end = _skip_brackets(text, call.end())
        if text.startswith(tuple(",)]}"), end):
            return start, end
    is_header = label["colon"] and name.lower().endswith(("authorization", "cookie"))
    rest = (_QUERY_VALUE if is_query else _HEADER_VALUE if is_header else _BARE_VALUE).match(text, end)
    return start, rest.end() if rest else end


def _skip_brackets(text: str, start: int) -> int:
    """Return the position after the bracket that closes the one at `start`, or else the next frame of a traceback."""
    depth = 0
    for token in _BRACKET.finditer(text, start):
        if token["frame"]:
            return token.start()
        depth += bool(token["open"]) - bool(token["close"])
        if not depth:
            return token.end()
    return len(text)
