"""Hide secrets in the job data that people see: in the dashboard, the CLI and the worker's log.

Stored data is never changed. A secret is found in one of two ways:

- It is *declared*: the task's parameter has a `Secret[...]` annotation. `SecretValues` then also finds the argument's
  value in other text, such as an error message that quotes it.
- `redact` recognizes it by its name, as in `password=hunter2`, or by its form, as with a token that starts with `ghp_`.
  In text, a name with its separator, such as `password=`, is called a *label*.

`Redactor` combines both ways with the application's own hook.

The input is untrusted, so every pattern takes linear time: it either consumes what it has scanned, or cannot start
again inside it.
"""

import copy
import inspect
import json
import logging
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, Self, TypeVar, cast, overload
from urllib.parse import quote, quote_plus

from echomq._utils.error_text import split_cause
from echomq._utils.paths import get_path
from echomq.errors import InvalidOptionError

T = TypeVar("T")

REDACTED: Final = "[redacted]"
"""Shown in place of a hidden value."""

NOT_SEARCHED: Final = f"{REDACTED} (too large to search for secrets)"
"""Shown in place of text that may contain a declared secret, if finding out would cost too much."""

MAX_SECRET_VALUES: Final = 20_000
"""The most strings and other single values to search for. A worker counts each twice: as stored and as decoded."""

UNREAD_SECRET: Final = object()
"""Stands for the values of a secret that is too large to decode."""

ENCRYPTED: Final = "[encrypted]"
"""Shown in place of a value that this process cannot decrypt."""

ALL_ARGUMENTS: Final = "**"
"""The path that hides every argument, for a task whose `**kwargs` are secret."""

RedactHook = Callable[[str | None, dict[str, Any]], Mapping[str, Any]]
"""Takes a task name, which is None if unknown, and a copy of some job data by name. Returns what may be shown."""

_HOOK_VARIABLE: Final = "ECHOMQ_REDACT"
_MAX_DEPTH: Final = 32
_MAX_NAME_LENGTH: Final = 200
_MAX_LOGGED_LENGTH: Final = 64 * 1024
_MAX_SECRET_LENGTH: Final = 8 * 1024
_MIN_TOKEN_LENGTH: Final = 20
_FRAGMENT_LENGTH: Final = 12
_MAX_FRAGMENTS: Final = 100_000  # About 10 MB.
_MAX_COMPARISONS: Final = 2_000_000  # Each character is compared once for each length of a fragment.
_COMPARISONS_PER_TEXT: Final = 10
# A declared secret of up to this many characters is only hidden where it is a whole word.
_MAX_WORD_LENGTH: Final = 3
# Splits a name in any style into words: `apiKey`, `API_KEY` and `api-key` all have the same two.
_WORD: Final = re.compile(r"[A-Z]{2,}+s(?![a-z])|[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
# These parts mark a secret anywhere in a name, whatever separates its words.
_SENSITIVE_PART: Final = re.compile(
    r"passw(or)?d|passphrase|passcode|secret(?!ar)|credential|authorization|cookie|mnemonic|seedphrase|accesssignature"
    r"|(api|access|private|signing|encryption)key|cardnumber|(token|jwt|sessionid|sessionkey)$"
)
# These mark a secret only at the end of a name, so that `passenger`, `pin_id` and `token_count` stay visible.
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
# Names such as `sig` and `tokens` mark a secret, unless the value is a number or the name is a count (`max_tokens`).
_SECRET_OR_NUMBER: Final = re.compile(r"(?:^|_)sig$|tokens$")
_COUNT: Final = re.compile(r"(?:^|_)(?:max|min|n|num|total|input|output|prompt|completion)_(?:[a-z]+_)?tokens$")
_NUMBER: Final = re.compile(r"\d{1,9}(?![\w%+/=-]|\.\w)")
_CIPHERTEXT: Final = re.compile(r'\{"\$echomq":"encrypted","value":"[^"]*+(?:"\}?)?')  # It may have been cut short.
_SENSITIVE_IN_QUERY: Final = re.compile(r"key|sig|pass|.*signature", re.IGNORECASE)

# `_SECRET` and `_LABEL` are slow, because a search tries them at every position. So the text is first searched for a
# *marker*, a short piece that each of their matches contains. That search is many times faster, as long as every
# alternative of the marker begins with a literal character.
_SECRET_MARKER: Final = re.compile(
    r"@|Bearer |bearer |Basic |/services/|/webhooks/|A[KS]IA|gh._|github_pat_|glpat-|xox|xapp-|k_live_|k_test_|whsec_"
    r"|shp|AIza|ya29|GOCSPX|pypi-|sk-|hf_|npm_|SG\.|eyJ|-----BEGIN"
)
_LABEL_MARKER: Final = re.compile(r"""=|--|:(?<!\):)(?!//)|,(?<=["'],) ?[b\\"']""")

# Secrets that are recognized by their form. A captured prefix, such as `Bearer `, stays visible. When you add a form,
# add a piece of it to `_SECRET_MARKER`, or the form is never searched for.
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
# A label, which precedes a value in text. In order, the alternatives match `name=` (also `name = ` and `name=>`),
# `"name": ` as in JSON, `"name", ` as in a pair, `name: ` as in a header, and `--name `. Quotes may be escaped.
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
    return isinstance(name, str) and _is_sensitive(name[-_MAX_NAME_LENGTH:], is_number=is_number)


class SecretValues:
    """Finds the values of a job's `Secret` arguments in text, even if they are quoted or URL-encoded. Internal.

    Messages are often cut short, so any 12 consecutive characters of a secret (a *fragment*) are hidden. A secret of
    up to three characters is only hidden where it is a whole word.

    The cost is bounded. If the secrets are too large to index, or a value is too large to search, `hide` returns
    `NOT_SEARCHED` instead.
    """

    def __init__(self, values: Iterable[object] = ()) -> None:
        fragments = _index_fragments(values)
        self._is_too_large, self._by_length = fragments is None, fragments or {}
        self._is_empty = fragments == {}

    def __bool__(self) -> bool:
        return not self._is_empty

    def hide(self, value: T) -> T:
        """Return a copy of text or nested data in which the secrets are replaced by `REDACTED`."""
        if self._is_empty:
            return value
        return cast("T", _SecretSearch(self._by_length, is_too_large=self._is_too_large).hide(value, 0))

    def hide_error(self, error: str) -> str:
        """Like `hide`, but keep a cause such as `expired: `, on which the job's report and retry depend."""
        if self._is_empty:
            return error
        cause, rest = split_cause(error)
        return cause + self.hide(rest)


class _SecretSearch:
    """One call of `SecretValues.hide`, with its budget of comparisons."""

    def __init__(self, by_length: dict[int, set[str]], *, is_too_large: bool) -> None:
        self._by_length = by_length
        self._is_too_large = is_too_large
        self._budget = _MAX_COMPARISONS

    def hide(self, value: Any, depth: int) -> Any:
        if isinstance(value, str):
            return self._hide_text(value)
        if depth >= _MAX_DEPTH:
            return REDACTED
        if isinstance(value, Mapping):
            return {self.hide(key, depth + 1): self.hide(item, depth + 1) for key, item in value.items()}
        for cls in (list, tuple, set, frozenset):
            if isinstance(value, cls):
                return cls(self.hide(item, depth + 1) for item in value)
        text = next(_spell(value), "")
        return value if self._hide_text(text) == text else REDACTED

    def _hide_text(self, text: str) -> str:
        self._budget -= (len(text) + _COMPARISONS_PER_TEXT) * len(self._by_length)
        if text and (self._is_too_large or self._budget < 0):
            return NOT_SEARCHED
        return REDACTED.join(map(self._hide_part, text.split(REDACTED)))

    def _hide_part(self, text: str) -> str:
        is_hidden = bytearray(len(text))
        for length, fragments in self._by_length.items():
            for start in range(len(text) - length + 1):
                if text[start : start + length] in fragments and (
                    length > _MAX_WORD_LENGTH or _is_whole_word(text, start, start + length)
                ):
                    is_hidden[start : start + length] = b"\1" * length
        # Keep each run of unmarked characters, and replace each run of marked characters with one `REDACTED`.
        runs = re.finditer(rb"(\0+)|\x01+", is_hidden)
        return "".join(text[run.start() : run.end()] if run[1] else REDACTED for run in runs)


def _index_fragments(values: Iterable[object]) -> dict[int, set[str]] | None:
    """Return the fragments of every spelling of the values by their length, or None if there are too many."""
    by_length: dict[int, set[str]] = {}
    seen, fragment_count = set[str](), 0
    for count, value in enumerate(values, 1):
        if count > MAX_SECRET_VALUES or value is UNREAD_SECRET:
            return None
        for text in _spell(value):
            if not text or text in seen:
                continue
            seen.add(text)
            length = min(len(text), _FRAGMENT_LENGTH)
            last = len(text) - length
            # Index a fragment at every position. For a very long secret, save memory by not overlapping them.
            starts = range(0, last, 1 if len(text) <= _MAX_SECRET_LENGTH else length)
            if (fragment_count := fragment_count + len(starts) + 1) > _MAX_FRAGMENTS:
                return None
            by_length.setdefault(length, set()).update(text[start : start + length] for start in (*starts, last))
    return by_length


NO_SECRETS: Final = SecretValues()


def select_secrets(arguments: Mapping[str, object], paths: Iterable[str]) -> list[object]:
    """Return the values at the paths of declared secrets."""
    return [get_path(arguments, () if path == ALL_ARGUMENTS else tuple(path.split(".", 1))) for path in {*paths}]


class Redactor:
    """Applies the application's hook and then `redact`. If the hook fails, every value is hidden. Internal.

    A redactor only hides declared secrets once `redactor_for` has bound it to a job. A job's producer normally lists
    the paths of the secret arguments in the payload. For a job without that list, `find_declared` returns the paths
    by task name.

    The hook defaults to the function that `ECHOMQ_REDACT` names. An invalid one raises `InvalidOptionError`.
    """

    def __init__(
        self, hook: RedactHook | None = None, find_declared: Callable[[str], Sequence[str]] | None = None
    ) -> None:
        self.find_declared = find_declared
        self.secret_paths: frozenset[str] = frozenset()
        self.matches_hidden_words = False
        self._secrets = NO_SECRETS
        if hook is None and (path := os.environ.get(_HOOK_VARIABLE)):
            hook = import_hook(_HOOK_VARIABLE, path)
        self._hook = None if hook is None else _check_hook("redact", hook)

    def with_secrets(self, paths: Iterable[str], values: SecretValues) -> Self:
        """Return a copy that also hides the arguments at these paths, and these values wherever they occur."""
        bound = copy.copy(self)
        bound.secret_paths, bound._secrets = frozenset(paths), values  # noqa: SLF001 - of the same class
        return bound

    def for_erasure(self) -> Self:
        """Return a copy for the search that selects the jobs to erase.

        With this copy, the filter `contains:` also matches whole words in hidden values. Nothing more is shown.
        """
        wider = copy.copy(self)
        wider.matches_hidden_words = True
        return wider

    def arguments(self, task: str | None, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return what may be shown of a job's arguments."""
        paths = self.secret_paths

        def hide(path: str, value: object) -> object:
            if path in paths or ALL_ARGUMENTS in paths:
                return REDACTED
            if "." not in path and isinstance(value, list | tuple):
                return type(value)(hide(f"{path}.{index}", item) for index, item in enumerate(value))
            if "." not in path and isinstance(value, dict):
                return {key: hide(f"{path}.{key}", item) for key, item in value.items()}
            return value

        return self(task, {name: hide(name, value) for name, value in arguments.items()} if paths else arguments)

    def __call__(self, task: str | None, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return what may be shown of named values, such as a job's headers."""
        try:
            if self._secrets:
                values = {name: self._secrets.hide(value) for name, value in values.items()}
            return redact({**(values if self._hook is None else self._hook(task, _copy(values)))})
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            # Log only the exception's class, because its message could quote the data.
            _log.error("Hiding all data of a job of task %r: redaction raised %s", task, type(error).__name__)
            return dict.fromkeys(values, REDACTED)

    def value(self, task: str | None, name: str, value: object) -> object:
        """Return what may be shown of a single value, such as the "result".

        The hook receives `{name: value}`. If the value is a dict, the hook is first called with that dict alone, so
        that its rules for arguments also apply to the dict's keys.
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
        if text and self._hook is None and not is_sensitive(name):
            return redact(self._secrets.hide_error(text) if name == "error" else self._secrets.hide(text))
        return text and str(self.value(task, name, text))


class HeuristicLogFilter(logging.Filter):
    """Hides secrets in the message and the traceback of log records, by the same rules as the dashboard.

    The worker's subclass, which is the public one, also hides the declared secrets of the running job.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Change the record. Never rejects it."""
        hide = self._hide
        with suppress(Exception):  # The handler reports a record that cannot be formatted.
            if (shown := hide(message := record.getMessage())) != message:
                record.msg, record.args = shown, ()
        with suppress(Exception):
            if record.exc_text:
                record.exc_text = hide(record.exc_text)
            elif record.exc_info:
                text = "".join(traceback.format_exception(*record.exc_info)).rstrip("\n")
                record.exc_text = None if (shown := hide(text)) == text else shown
        return True

    def _hide(self, text: str) -> str:
        return redact_for_log(text)


def has_default_hook() -> bool:
    """Return whether a `Redactor` that is given no hook calls one of the application."""
    return bool(os.environ.get(_HOOK_VARIABLE))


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


def _spell(value: object) -> Iterator[str]:
    """Yield the ways in which a single value is usually written. Each is only built on demand, as it can be long."""
    if value is None or isinstance(value, bool):
        return
    with suppress(Exception):  # `__str__` can raise, also for an integer with thousands of digits.
        if isinstance(value, bytes | bytearray):
            yield value.decode(errors="replace")
            yield repr(bytes(value))[2:-1]
            yield value.hex()
            return
        yield (text := str(value))
        yield text.strip()
        yield from (spell(text)[1:-1] for spell in (repr, json.dumps))
        yield from (spell(text) for spell in (quote, quote_plus))


def _is_whole_word(text: str, start: int, end: int) -> bool:
    return not (text[max(start - 1, 0) : start].isalnum() or text[end : end + 1].isalnum())


def _copy(value: Any) -> Any:
    """Copy the containers, so that a hook can change them in place."""
    if isinstance(value, Mapping):
        return {key: _copy(item) for key, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value


@lru_cache(maxsize=1024)
def _is_sensitive(name: str, *, is_number: bool) -> bool:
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
        # In a record such as `{"name": "password", "value": "..."}`, the sensitive name is in a field of its own.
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
        # Hide the next item if this item is a sensitive name, as in `("Cookie", "...")` or `["--password", "..."]`.
        is_secret = (len(value) == 2 or (isinstance(item, str) and item.startswith("--"))) and _is_label(item)
    return next(cls for cls in (list, tuple, set, frozenset) if isinstance(value, cls))(items)


def _is_label(item: object) -> bool:
    """Return whether an item is a sensitive name and nothing else, unlike a sentence that mentions a password."""
    text = item.decode("latin-1") if isinstance(item, bytes) else item
    if not (isinstance(text, str) and re.fullmatch(r"[\w-]+", text)):
        return False
    # Bypass the cache, because the item may itself be a secret, which must not stay in memory.
    return _is_sensitive.__wrapped__(text[-_MAX_NAME_LENGTH:], is_number=False)


def _redact_text(text: str) -> str:
    if len(text) < _MIN_TOKEN_LENGTH and text.isalnum():
        return text
    text = _CIPHERTEXT.sub(ENCRYPTED, text)
    if _SECRET_MARKER.search(text):
        text = _SECRET.sub(lambda match: (match[match.lastindex] if match.lastindex else "") + REDACTED, text)
    parts: list[str] = []
    copied = position = 0
    while marker := _LABEL_MARKER.search(text, position):
        # A label begins in the word of its marker, or in the previous one if a space directly precedes the marker.
        word_start = text.rfind(" ", position, max(marker.start() - 1, 0)) + 1
        if (label := _LABEL.search(text, word_start or position)) is None:
            break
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
    # Show the value if the name is harmless, if the name is a list item that does not begin a pair, or if the name is
    # an exception class, as in `InvalidToken: expired`.
    if (
        not (_is_sensitive(name, is_number=is_number) or (is_query and _SENSITIVE_IN_QUERY.fullmatch(name)))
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
