"""Hide secrets in the job data that people see: in the dashboard, the CLI, the worker's log and Sentry.

A secret is found in one of two ways:

- It is *declared*: the task's parameter has a `Secret[...]` annotation. `SecretValues` then also finds the argument's
  value in other text, such as an error message that quotes it.
- `redact` recognizes it by its name, as in `password=hunter2`, or by its form, as with a token that starts with `ghp_`.
  In text, a name with its separator, such as `password=`, is called a *label*.

`Redactor` combines both ways with the application's own hook. Whatever it hides in a job's arguments and headers, it
also hides where the job's other data quotes that value.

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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import compress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, cast, overload
from urllib.parse import quote, quote_plus, unquote

from echomq._failures.text import CIPHERTEXT_TAG, split_cause
from echomq._utils.paths import get_path
from echomq.errors import InvalidOptionError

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
"""Takes a task name, which is None if unknown, and a copy of some job data by name. Returns what may be shown.

The data is one of these: the arguments, where those without a name are under `"*"`; the headers; a single value, under
`result`, `progress`, `error`, `log`, `output` or the name of a step or signal; a result, progress report or output
value that is itself a dict; or the named values that a job sends to Sentry.
"""

JobInputs = Callable[[], Iterable[tuple[str | None, Mapping[str, Any]]]]
"""Decodes the arguments and the headers of some jobs, and returns each with the name of its task."""

_HOOK_VARIABLE: Final = "ECHOMQ_REDACT"
_MAX_DEPTH: Final = 32
_MAX_NAME_LENGTH: Final = 200
_MAX_LOGGED_LENGTH: Final = 64 * 1024
_MAX_SECRET_LENGTH: Final = 8 * 1024
_MIN_TOKEN_LENGTH: Final = 20
_FRAGMENT_LENGTH: Final = 12
_MAX_FRAGMENTS: Final = 100_000  # About 10 MB.
_FEW_FRAGMENTS: Final = 200  # Searching a string for each of these is faster than looking up each of its positions.
_MAX_COMPARISONS: Final = 2_000_000  # Each character is compared once for each length of a fragment.
_COMPARISONS_PER_TEXT: Final = 10
# A declared secret of up to this many characters is only hidden where it is a whole word.
_MAX_WORD_LENGTH: Final = 3
# So is a value of only letters, such as `time`, up to these lengths if it is declared and if it is guessed.
_MAX_DECLARED_LETTERS: Final = 7
_MAX_GUESSED_LETTERS: Final = _FRAGMENT_LENGTH - 1
# Cutting a value can change how this many characters before the cut are shown, even if each has been escaped.
_CUT_MARGIN: Final = 1024
_MAX_CUT_LENGTH: Final = 64 * 1024
_MIN_ITEM_LENGTH: Final = 3  # As in `1, `.
_SCALAR_TYPES: Final = frozenset({int, float, bool, type(None)})
_COLLECTIONS: Final = (list, tuple, set, frozenset)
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
# So does any kind of key, such as `stripe_key`, except for the kinds that look something up.
_KEY: Final = re.compile(r"_keys?$")
_LOOKUP_KEY: Final = re.compile(
    r"""
    (?:^|_)
    (?: primary | foreign | natural | composite | partition | shard | hash | range | row | index | lookup | parent
      | sort | order | ordering | group | unique | dedupe? | deduplication | idempotency | duplicate
      | cache | redis | lock | limit | routing | binding | message | job | task | step | event | metric | config
      | object | s | blob | bucket | file | image | video | document | upload | thumbnail
      | source | src | dest | dst | destination | target | input | output
      | public | pub | publishable | issue | project | template | translation | field | dict | missing | unexpected
    )_keys?$
    """,
    re.VERBOSE,
)
_COUNT: Final = re.compile(r"(?:^|_)(?:max|min|n|num|total|input|output|prompt|completion)_(?:[a-z]+_)?tokens$")
_NUMBER: Final = re.compile(r"\d{1,9}(?![\w%+/=-]|\.\w)")
_CIPHERTEXT: Final = re.compile(r'\{"\$echomq":"encrypted","value":"[^"]*+(?:"\}?)?')  # It may have been cut short.
_SENSITIVE_IN_QUERY: Final = re.compile(r"key|sig|pass|.*signature", re.IGNORECASE)

# `_SECRET` and `_LABEL` are slow, because a search tries them at every position. So the text is first searched for a
# *marker*, a short piece that each of their matches contains. That search is many times faster, as long as every
# alternative of the marker begins with a literal character.
_SECRET_MARKER: Final = re.compile(
    r"""://(?:(?!://)[^\s"@])*+@|Bearer |bearer |Basic |/services/|/webhooks/|A[KS]IA|gh._|github_pat_|glpat-|xox"""
    r"|xapp-|k_live_|k_test_|whsec_|shp|AIza|ya29|GOCSPX|pypi-|sk-|hf_|npm_|SG\.|eyJ|-----BEGIN"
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
_SECRET_HEADERS: Final = ("authorization", "cookie")
_EXCEPTION_NAME: Final = re.compile(r"\w*(Error|Exception|Warning)|(Invalid|Expired|Missing|Bad|No)[A-Z]\w*")
# An exception's class in text, with its module: a name such as `ReadError`, or any dotted name that begins an error.
_ERROR_CLASS: Final = re.compile(
    r"""
    (?<![\w.<>]) (?:[\w<>]++\.)*+ ([A-Z]\w*+) (?:(?<=Error)|(?<=Exception)|(?<=Group)|(?<=Exit)|(?<=Interrupt))
    | (?:^|(?<=:\ )) (?:[\w<>]++\.)++ ([A-Z]\w*+) (?=:\ |$)
    """,
    re.VERBOSE | re.MULTILINE,
)
_ERROR_NAME: Final = re.compile(r"[A-Z][A-Za-z]*Error")
# An escape that ends in a letter, such as `\n`, `%3A` or a terminal's color.
_ESCAPE_END: Final = re.compile(r"(?:\\(?:[a-z]|x\w\w|u\w{4})|%\w\w|\[[\d;]*m)\Z")
_MAX_ESCAPE_LENGTH: Final = 16
_QUOTED_VALUE: Final = re.compile(r"""b?(\\{0,7}["'])(?P<value>(?:(?!\1)(?:\\.|.))*+)""")
_QUERY_VALUE: Final = re.compile(r"""[^\s&#"']*+""")
_HEADER_VALUE: Final = re.compile(r"""(?:="[^"\n]*+"|[^\r\n"'])*+""")
_BARE_VALUE: Final = re.compile(r"""(?:(?!&[\w-]{1,64}=|["'\\,;)\]}>]{1,8}(?:\s|\Z)|",)\S)*+""")
_CALL: Final = re.compile(r"(?:await )?[\w.]*+(?=[(\[{])")
_BRACKET: Final = re.compile(r"""(?P<open>[(\[{])|(?P<close>[)\]}])|(?P<frame>\n +File ")|(["'])(?:\\.|(?!\4).)*+.?""")

_log: Final = logging.getLogger("echomq")
_IS_IN_HOOK: Final = ContextVar("echomq_is_in_redact_hook", default=False)


def redact[T](value: T) -> T:
    """Return a copy of text, bytes or nested data in which whatever looks like a secret is replaced by `REDACTED`.

    Redact text before truncating it, because part of a secret may not be recognized. See also `Redactor.preview`.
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
    return isinstance(name, str) and _is_sensitive(_join_words(name), is_number=is_number)


class SecretValues:
    """Finds the values of a job's `Secret` arguments in text, even if they are quoted or URL-encoded. Internal.

    Messages are often cut short, so any 12 consecutive characters of a secret (a *fragment*) are hidden. A secret of
    up to three characters is only hidden where it is a whole word, and one of up to `max_letters` letters is not hidden
    inside a longer word. The name of an exception class stays readable, unless it is the secret.

    The cost is bounded. If the secrets are too large to index, or a value is too large to search, `hide` returns
    `NOT_SEARCHED` instead. With `is_sparse`, twelve times as much fits into the index, but up to 11 characters at the
    ends of a partial quote can stay visible.
    """

    def __init__(
        self, values: Iterable[object] = (), *, is_sparse: bool = False, max_letters: int = _MAX_DECLARED_LETTERS
    ) -> None:
        self._max_letters = max_letters
        fragments = _index_fragments(values, is_sparse=is_sparse)
        self._is_too_large, self._by_length = fragments is None, fragments or {}
        self._is_empty = fragments == {}

    def __bool__(self) -> bool:
        return not self._is_empty

    def hide[T](self, value: T) -> T:
        """Return a copy of text or nested data in which the secrets are replaced by `REDACTED`."""
        if self._is_empty:
            return value
        search = _SecretSearch(self._by_length, self._max_letters, is_too_large=self._is_too_large)
        return cast("T", search.hide(value, 0))


class _SecretSearch:
    """One call of `SecretValues.hide`, with its budget of comparisons."""

    def __init__(self, by_length: dict[int, set[str]], max_letters: int, *, is_too_large: bool) -> None:
        self._max_letters = max_letters
        self._by_length = by_length
        self._is_too_large = is_too_large
        self._min_length = min(by_length, default=1)
        self._budget = _MAX_COMPARISONS

    def hide(self, value: Any, depth: int) -> Any:
        if isinstance(value, str):
            return self._hide_text(value)
        if depth >= _MAX_DEPTH:
            return REDACTED
        if isinstance(value, (dict, Mapping)):
            return {self.hide(key, depth + 1): self.hide(item, depth + 1) for key, item in value.items()}
        for cls in _COLLECTIONS:
            if isinstance(value, cls):
                return cls(self.hide(item, depth + 1) for item in value)
        text = next(_spell(value), "")
        return value if self._hide_text(text) == text else REDACTED

    def _hide_text(self, text: str) -> str:
        self._budget -= (len(text) + _COMPARISONS_PER_TEXT) * len(self._by_length)
        if text and (self._is_too_large or self._budget < 0):
            return NOT_SEARCHED
        if len(text) < self._min_length:
            return text
        return REDACTED.join(map(self._hide_part, text.split(REDACTED)))

    def _hide_part(self, text: str) -> str:
        is_hidden = bytearray(len(text))
        for length, fragments in self._by_length.items():
            if len(fragments) < min(len(text), _FEW_FRAGMENTS) and not any(map(text.__contains__, fragments)):
                continue
            for start in range(len(text) - length + 1):
                if text[start : start + length] in fragments and self._is_quote(text, start, start + length):
                    is_hidden[start : start + length] = b"\1" * length
        if 1 not in is_hidden:
            return text
        _show_error_classes(text, is_hidden)
        # Keep each run of unmarked characters, and replace each run of marked characters with one `REDACTED`.
        runs = re.finditer(rb"(\0+)|\x01+", is_hidden)
        return "".join(text[run.start() : run.end()] if run[1] else REDACTED for run in runs)

    def _is_quote(self, text: str, start: int, end: int) -> bool:
        """Return whether a fragment in a text is a secret, as opposed to a part of another word."""
        if end - start <= _MAX_WORD_LENGTH:
            is_in_word: Callable[[str], bool] = str.isalnum
        elif end - start <= self._max_letters and _is_letters(text[start:end]):
            is_in_word = _is_letters
        else:
            return True
        before = text[max(start - _MAX_ESCAPE_LENGTH, 0) : start]
        return not is_in_word(text[end : end + 1]) and not (is_in_word(before[-1:]) and not _ESCAPE_END.search(before))


def _show_error_classes(text: str, is_hidden: bytearray) -> None:
    """Unmark the names of exception classes that only share some words with a secret, as `RuntimeError` with `time`."""
    for found in _ERROR_CLASS.finditer(text):
        start, end = found.span()
        is_quoted = 0 not in is_hidden[found.start(found.lastindex or 0) : end]
        if not (is_quoted or any(map(str.isdigit, compress(found[0], is_hidden[start:end])))):
            is_hidden[start:end] = bytes(end - start)


def _index_fragments(values: Iterable[object], *, is_sparse: bool) -> dict[int, set[str]] | None:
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
            starts = range(0, last, length if is_sparse or len(text) > _MAX_SECRET_LENGTH else 1)
            if (fragment_count := fragment_count + len(starts) + 1) > _MAX_FRAGMENTS:
                return None
            by_length.setdefault(length, set()).update(text[start : start + length] for start in (*starts, last))
    return by_length


NO_SECRETS: Final = SecretValues()


def select_secrets(arguments: Mapping[str, object], paths: Iterable[str]) -> list[object]:
    """Return the values at the paths of declared secrets."""
    return [get_path(arguments, () if path == ALL_ARGUMENTS else tuple(path.split(".", 1))) for path in {*paths}]


def hide_paths(arguments: Mapping[str, object], paths: Collection[str]) -> dict[str, object]:
    """Return a copy of a job's arguments with `REDACTED` at the paths of declared secrets."""

    def hide(path: str, value: object) -> object:
        if path in paths or ALL_ARGUMENTS in paths:
            return REDACTED
        if "." not in path and isinstance(value, list | tuple):
            return type(value)(hide(f"{path}.{index}", item) for index, item in enumerate(value))
        if "." not in path and isinstance(value, dict):
            return {key: hide(f"{path}.{key}", item) for key, item in value.items()}
        return value

    return {name: hide(name, value) for name, value in arguments.items()}


class _Quotes(NamedTuple):
    """The values that are hidden in a job's arguments and headers without being declared.

    `redact` could cut a value with punctuation in two, so `phrases` are hidden before it runs. A value such as `pass`
    could be part of a label, so `words` are hidden afterwards.
    """

    phrases: SecretValues = NO_SECRETS
    words: SecretValues = NO_SECRETS

    @classmethod
    def of(cls, values: Sequence[object]) -> Self:
        """Index the values, except for the name of an exception class, as in `reason_key="TimeoutError"`."""
        values = [value for value in values if not (isinstance(value, str) and _ERROR_NAME.fullmatch(value))]
        is_sparse = sum(len(value) for value in values if isinstance(value, str | bytes)) > _MAX_SECRET_LENGTH
        words = [value for value in values if isinstance(value, str) and value.isalnum()]
        phrases = [value for value in values if not (isinstance(value, str) and value.isalnum())]
        index = partial(SecretValues, is_sparse=is_sparse, max_letters=_MAX_GUESSED_LETTERS)
        return cls(index(phrases), index(words))

    def redact(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Apply `redact` to named values, and hide the quotes in them."""
        if not (self.phrases or self.words):
            return redact({**values})
        shown = redact({name: self.phrases.hide(value) for name, value in values.items()})
        return {name: self.words.hide(value) for name, value in shown.items()}


class Redactor:
    """Applies the application's hook and then `redact`. If the hook fails, every value is hidden. Internal.

    A redactor only knows the values of a job's secrets once `redactor_for` has bound it to the job. A job's producer
    normally lists the paths of the declared secrets in the payload. For a job without that list, `find_declared`
    returns the paths by task name.

    The hook defaults to the function that `ECHOMQ_REDACT` names. An invalid one raises `InvalidOptionError`.
    """

    def __init__(
        self, hook: RedactHook | None = None, find_declared: Callable[[str], Sequence[str]] | None = None
    ) -> None:
        self.find_declared = find_declared
        self.secret_paths: frozenset[str] = frozenset()
        self.secrets = NO_SECRETS
        self.is_for_erasure = False
        self._read_inputs: JobInputs = tuple
        self._withheld: Collection[str] = ()
        self._quotes: dict[bool, _Quotes] = {}  # With and without the hook.
        if hook is None and (path := os.environ.get(_HOOK_VARIABLE, "").strip()):
            hook = _import_default_hook(path)
        self._hook = None if hook is None else _check_hook("redact", hook)

    def for_job(
        self, paths: Iterable[str], secrets: SecretValues, read_inputs: JobInputs, withheld: Collection[str] = ()
    ) -> Self:
        """Return a copy that is bound to a job, or to the jobs of a batch.

        Args:
            paths: The paths of the declared secrets among the arguments.
            secrets: The values of the declared secrets.
            read_inputs: Only called once there is something to show, because decoding and searching take time.
            withheld: The names, such as "result", for which `value` shows nothing.
        """
        bound = copy.copy(self)
        bound.secret_paths, bound.secrets = frozenset(paths), secrets
        bound._read_inputs, bound._withheld, bound._quotes = read_inputs, withheld, {}  # noqa: SLF001 - of the same class
        return bound

    def for_erasure(self) -> Self:
        """Return a copy for the search that selects the jobs to erase.

        With this copy, a filter ignores letter case, and `contains:` also matches whole words in hidden values. Nothing
        more is shown.
        """
        wider = copy.copy(self)
        wider.is_for_erasure = True
        return wider

    def arguments(self, task: str | None, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Return what may be shown of a job's arguments."""
        return self(task, hide_paths(arguments, self.secret_paths) if self.secret_paths else arguments)

    def __call__(self, task: str | None, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return what may be shown of named values, such as a job's headers."""
        if self.secrets:
            values = {name: self.secrets.hide(value) for name, value in values.items()}
        if self._hook is None:
            return self._get_quotes().redact(values)
        hooked = self._apply_hook(task, values)
        # What the hook has put in a value's place, such as `a***@example.com`, may contain a part of that value.
        masked = {name: value for name, value in hooked.items() if name in values and _is_mask(value, values[name])}
        return self._get_quotes().redact(hooked) | self._get_quotes(uses_hook=False).redact(masked)

    def preview[T](self, value: T, show: Callable[[T], str], length: int) -> str:
        """Return the first `length` characters of `show(value)`, and only pass to `show` as much of `value` as needed.

        `show` redacts its argument with this redactor, and writes the items in their order, as JSON or `repr` would.
        """
        room = length + 2 * _CUT_MARGIN
        while self._hook is None and room <= _MAX_CUT_LENGTH:  # A hook may decide by any part of the value.
            # Bytes are hidden as a whole if any part of them quotes a secret.
            cutter = _Cutter(room, self.hide, cuts_bytes=not (self.secrets or any(self._get_quotes())))
            text = show(cutter.cut(value, 0))
            if not cutter.has_cut or _count_settled(text) >= length:
                return text[:length]
            room *= 4  # Much of the start is hidden, so later parts are shown too.
        return show(value)[:length]

    def hide[T](self, value: T, *, uses_hook: bool = True) -> T:
        """Return what may be shown of something that the hook has no name for, such as a line of the worker's log.

        Without `uses_hook`, no code of the application runs, and the values that only the hook hides stay visible.
        """
        return cast("T", self._get_quotes(uses_hook=uses_hook).redact({"": self.secrets.hide(value)})[""])

    def _apply_hook(self, task: str | None, values: Mapping[str, Any]) -> dict[str, Any]:
        if self._hook is None or _IS_IN_HOOK.get():  # What the hook itself logs is redacted too.
            return {**values}
        token = _IS_IN_HOOK.set(True)
        try:
            return {**self._hook(task, _copy(values))}
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            # Log only the exception's class, because its message could quote the data.
            _log.error("Hiding all data of a job of task %r: redaction raised %s", task, type(error).__name__)
            return dict.fromkeys(values, REDACTED)
        finally:
            _IS_IN_HOOK.reset(token)

    def _get_quotes(self, *, uses_hook: bool = True) -> _Quotes:
        uses_hook = uses_hook and self._hook is not None and not _IS_IN_HOOK.get()
        if uses_hook not in self._quotes:
            found: list[object] = []
            for task, values in self._read_inputs():
                found += _list_hidden(values, redact({**values}))
                if uses_hook:
                    found += _list_hidden(values, self._apply_hook(task, values))
            self._quotes[uses_hook] = _Quotes.of(found)
        return self._quotes[uses_hook]

    def value(self, task: str | None, name: str, value: object) -> object:
        """Return what may be shown of a single value, such as the "result".

        The hook receives `{name: value}`. If the value is a dict, the hook is first called with that dict alone, so
        that its rules for arguments also apply to the dict's keys.
        """
        if name in self._withheld:
            return REDACTED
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
            cause, rest = split_cause(text) if name == "error" else ("", text)
            return cause + self.hide(rest)
        return text and str(self.value(task, name, text))


class _Cutter:
    """Copies the start of nested data, until it has taken about `room` characters."""

    def __init__(self, room: int, hide: Callable[[Any], Any], *, cuts_bytes: bool) -> None:
        self._room = room
        self._hide = hide
        self._cuts_bytes = cuts_bytes
        self.has_cut = False

    def cut(self, value: Any, depth: int) -> Any:
        self._room -= _MIN_ITEM_LENGTH
        if type(value) is str or (type(value) is bytes and self._cuts_bytes):
            return self._cut_text(value)
        if depth >= _MAX_DEPTH:
            return value
        if type(value) is dict and not _hides_value(value):
            return self._cut_dict(value, depth)
        if type(value) is list or type(value) is tuple:
            return type(value)(self.cut(item, depth + 1) for item in self._while_room(value))
        return value

    def _while_room[T](self, items: Iterable[T]) -> Iterator[T]:
        for item in items:
            if self._room <= 0:
                self.has_cut = True
                return
            yield item

    def _cut_dict(self, mapping: dict[Any, Any], depth: int) -> dict[Any, Any]:
        start = {}
        for key in self._while_room(mapping):
            self._room -= len(key) if isinstance(key, str) else 0
            start[key] = self.cut(mapping[key], depth + 1)
        # Keys that are shown alike merge into one. The value that was cut could then appear in an earlier key's place.
        if self.has_cut and len({*map(str, self._hide(dict.fromkeys(start)))}) < len(start):
            return mapping
        return start

    def _cut_text(self, text: str | bytes) -> str | bytes:
        start = text[: max(self._room, 0)]
        self._room -= len(text)
        # A quoted part of such a header is only recognized by its closing quote, which can be anywhere.
        if len(start) == len(text) or any(name in str(start).lower() for name in _SECRET_HEADERS):
            return text
        self.has_cut = True
        return start


def _count_settled(text: str) -> int:
    """Return how many characters of a value that was cut and then redacted do not depend on what was cut off.

    Most rules hide up to the end of the text, or look only a few characters ahead. The others, such as the rule for a
    URL's password, look to the end of a word.
    """
    # The closing brackets come after the cut, and can be indented.
    if (end := len(text.rstrip(")]} \n")) - _CUT_MARGIN) <= 0:
        return 0
    word_start = text.rfind(" ", 0, end) + 1
    # Include the previous word, which may be `Basic`. A hidden quote may have taken the place of a marker.
    words = text[text.rfind(" ", 0, max(word_start - 1, 0)) + 1 : end] + text[end:].partition(" ")[0]
    is_undecided = "://" in words or REDACTED in words or _SECRET_MARKER.search(words)
    return word_start if is_undecided else end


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
    return bool(os.environ.get(_HOOK_VARIABLE, "").strip())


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


@lru_cache(maxsize=1)  # With Sentry, a worker creates a redactor for every job.
def _import_default_hook(path: str) -> RedactHook:
    return import_hook(_HOOK_VARIABLE, path)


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


def _list_hidden(value: object, shown: object, depth: int = 0, *, is_item: bool = False) -> Iterator[object]:
    """Yield the single values within `value`, and the parts of its strings, that its redacted copy lacks.

    A number or a very short string in a list, as among a model's `tokens`, is too common to search for.
    """
    if shown is value or depth >= _MAX_DEPTH or (type(value) in (dict, list) and shown == value):
        return
    if isinstance(value, Mapping):
        items = shown if isinstance(shown, Mapping) else {}
        for key, item in value.items():
            if key != "$echomq":  # It holds the name of a type.
                yield from _list_hidden(item, items.get(key if key in items else redact(key)), depth + 1)
    elif isinstance(value, list | tuple | set | frozenset):
        is_aligned = isinstance(shown, list | tuple) and len(shown) == len(value)
        copies = cast("Iterable[object]", shown) if is_aligned else _find_each(value, shown)
        for item, shown_item in zip(value, copies, strict=True):
            yield from _list_hidden(item, shown_item, depth + 1, is_item=True)
    elif isinstance(value, str | bytes):
        if value != shown and not (is_item and len(value) <= _MAX_WORD_LENGTH):
            yield from _list_replaced(value, shown) if isinstance(value, str) and isinstance(shown, str) else [value]
    elif not is_item and (type(shown) is not type(value) or value != shown):
        yield value


def _find_each(items: Iterable[object], shown: object) -> list[object]:
    """Return the items, with None in place of those that a set, or a list that a hook has shortened, lacks."""
    kept = {*map(repr, shown)} if isinstance(shown, list | tuple | set | frozenset) else set()
    return [item if repr(item) in kept else None for item in items]


def _list_replaced(text: str, shown: str) -> list[str]:
    """Return the parts of `text` for which `shown` has `REDACTED`, or the whole text if it differs in another way."""
    first, *following = shown.split(REDACTED)
    if not (following and text.startswith(first) and text.endswith(following[-1])):
        return [text]
    parts, start = [], len(first)
    for kept in following[:-1]:
        if (end := text.find(kept, start + 1)) < 0:
            return [text]
        parts.append(text[start:end])
        start = end + len(kept)
    parts.append(text[start : len(text) - len(following[-1])])
    return [spelling for part in parts for spelling in {part, unquote(part)}]  # A driver decodes a URL's password.


def _is_mask(shown: object, value: object) -> bool:
    """Return whether a hook has replaced a short text, as opposed to editing a message that can quote other values."""
    return isinstance(shown, str) and isinstance(value, str) and shown != value and len(value.split(maxsplit=1)) == 1


def _is_letters(text: str) -> bool:
    return text.isascii() and text.isalpha()  # Some other scripts put no spaces between words.


def _copy(value: Any) -> Any:
    """Copy the containers, so that a hook can change them in place."""
    if isinstance(value, Mapping):
        return {key: _copy(item) for key, item in value.items()}
    return [_copy(item) for item in value] if isinstance(value, list) else value


def _join_words(name: str) -> str:
    return "_".join(_WORD.findall(name[-_MAX_NAME_LENGTH:])).lower()


@lru_cache(maxsize=1024)
def _is_sensitive(words: str, *, is_number: bool) -> bool:
    if _SENSITIVE_PART.search(words.replace("_", "")) or _SENSITIVE_ENDING.search(words):
        return True
    is_token = _SECRET_OR_NUMBER.search(words) and not _COUNT.search(words)
    return not is_number and bool(is_token or (_KEY.search(words) and not _LOOKUP_KEY.search(words)))


def _redact(value: Any, depth: int) -> Any:
    if isinstance(value, str):
        return _redact_text(value)
    if isinstance(value, bytes):
        return _redact_text(value.decode("latin-1")).encode("latin-1")
    if isinstance(value, (dict, Mapping)):
        return _redact_mapping(value, depth + 1) if depth < _MAX_DEPTH else REDACTED
    for cls in _COLLECTIONS:
        if isinstance(value, cls):
            return cls(_redact_items(value, depth + 1)) if depth < _MAX_DEPTH else REDACTED
    return value


def _redact_mapping(mapping: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
    shown, hides_value = {}, _hides_value(mapping)
    for key, item in mapping.items():
        if type(key) is str and len(key) <= _MAX_NAME_LENGTH and _is_plain_name(key):
            shown_key, is_secret = key, False
        else:
            shown_key, is_secret = _redact(key, depth), is_sensitive(key, is_number=isinstance(item, int | float))
        if is_secret or (hides_value and key == "value"):
            shown[shown_key] = REDACTED
        else:
            shown[shown_key] = item if type(item) in _SCALAR_TYPES else _redact(item, depth)
    return shown


def _redact_items(items: Collection[Any], depth: int) -> list[Any]:
    shown, is_secret, is_pair = [], False, len(items) == 2
    for item in items:
        shown.append(REDACTED if is_secret else item if type(item) in _SCALAR_TYPES else _redact(item, depth))
        # Hide the next item if this item is a sensitive name, as in `("Cookie", "...")` or `["--password", "..."]`.
        is_secret = (is_pair or (isinstance(item, str) and item.startswith("--"))) and _is_label(item)
    return shown


@lru_cache(maxsize=1024)
def _is_plain_name(name: str) -> bool:
    """Return whether a key neither is a secret nor marks one. The rows of a list repeat the same few keys."""
    return not is_sensitive(name) and _redact_text(name) == name


def _hides_value(record: Mapping[Any, Any]) -> bool:
    """Return whether another field names the value a secret, as in `{"name": "password", "value": "..."}`."""
    return "value" in record and any(_is_label(record.get(field)) for field in ("name", "key", "$echomq"))


def _is_label(item: object) -> bool:
    """Return whether an item is a sensitive name and nothing else, unlike a sentence that mentions a password."""
    text = item.decode("latin-1") if isinstance(item, bytes) else item
    if not (isinstance(text, str) and re.fullmatch(r"[\w-]+", text)):
        return False
    # Bypass the cache, because the item may itself be a secret, which must not stay in memory.
    return _is_sensitive.__wrapped__(_join_words(text), is_number=False)


def _redact_text(text: str) -> str:
    if len(text) < _MIN_TOKEN_LENGTH and text.isalnum():
        return text
    if CIPHERTEXT_TAG in text:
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
    if _is_plain_label(name):
        return start, start
    before = text[max(label.start() - 10, 0) : label.start()]
    is_query = before.endswith(("?", "&")) and label[0].endswith("=")
    is_number = _NUMBER.match(text, start) is not None
    # Show the value if the name is harmless, if the name is a list item that does not begin a pair, or if the name is
    # an exception class, as in `InvalidToken: expired`.
    if (
        not (is_sensitive(name, is_number=is_number) or (is_query and _SENSITIVE_IN_QUERY.fullmatch(name)))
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
    is_header = label["colon"] and name.lower().endswith(_SECRET_HEADERS)
    rest = (_QUERY_VALUE if is_query else _HEADER_VALUE if is_header else _BARE_VALUE).match(text, end)
    return start, rest.end() if rest else end


@lru_cache(maxsize=1024)
def _is_plain_label(name: str) -> bool:
    """Return whether a label's name is harmless in any context, as most are."""
    return not (is_sensitive(name) or _SENSITIVE_IN_QUERY.fullmatch(name))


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
