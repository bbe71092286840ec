"""Find the text of a filter in the values of a job: exactly for a search, and in any spelling for an erasure."""

import re
import unicodedata
from collections.abc import Iterator, Mapping
from typing import Final
from urllib.parse import unquote

from echomq._redaction import REDACTED
from echomq.engine.tasks.options.job_tags import to_text

# The escapes of JSON and `repr` for characters that can be part of a name or an address. A string that holds JSON can
# be quoted again, which doubles its backslashes.
_ESCAPE: Final = re.compile(r"""\\{1,8}(?:u([0-9a-fA-F]{4})|x([0-9a-fA-F]{2})|([/"']))""")


class TextSearch:
    """Looks for one text. With `is_loose`, it ignores letter case, and whether JSON or a URL has escaped characters.

    A match in another letter case must not be inside a longer word, or `Ada` would find every job with `metadata`.
    """

    def __init__(self, text: str, *, is_loose: bool) -> None:
        self._is_loose = is_loose
        self._texts = self._spell(text)
        self._folded = self._fold_all(text)
        # In quoted text, a newline or tab is written as a backslash and a letter, so a word can also start after that.
        texts = "|".join(map(re.escape, self._folded))
        self._in_any_case = re.compile(rf"(?:(?<![a-z])|(?![a-z])|(?<=\\[nrt]))(?:{texts})(?:(?![a-z])|(?<![a-z]))")
        self._as_words = re.compile(rf"(?:(?<![\w-])|(?<=\\[nrt]))(?:{texts})(?![\w-])", re.ASCII)

    def is_in(self, value: object) -> bool:
        """Return whether the text occurs in a key or a single value within `value`."""
        return any(map(self.is_in_text, _list_texts(value)))

    def is_in_text(self, whole: str) -> bool:
        """Return whether the text occurs in a string."""
        return any(text in spelling for spelling in self._spell(whole) for text in self._texts) or (
            self._is_loose
            and any(
                text in folded and self._in_any_case.search(folded)  # The pattern alone would be slow.
                for folded in self._fold_all(whole)
                for text in self._folded
            )
        )

    def is_whole_in(self, value: object) -> bool:
        """Return whether the text occurs as whole words. With parts, a secret could be guessed letter by letter."""
        return any(self._as_words.search(folded) for whole in _list_texts(value) for folded in self._fold_all(whole))

    def equals(self, value: object) -> bool:
        """Return whether a single value is written as the text."""
        return (text := to_text(value)) is not None and not self._folded.isdisjoint(self._fold_all(text))

    def _spell(self, text: str) -> set[str]:
        return {text, _unescape(text)} if self._is_loose and ("\\" in text or "%" in text) else {text}

    def _fold_all(self, text: str) -> set[str]:
        return set(map(_fold, self._spell(text))) if self._is_loose else {text}


def _list_texts(value: object) -> Iterator[str]:
    """Yield the keys and single values within a value, apart from the placeholders of hidden ones."""
    stack = [value]
    while stack:
        if isinstance(part := stack.pop(), Mapping):
            stack += part.items()
        elif isinstance(part, list | tuple | set | frozenset):
            stack += part
        elif part is not None:
            whole = part.decode(errors="replace") if isinstance(part, bytes) else to_text(part) or ""
            yield from whole.split(REDACTED)


def _unescape(text: str) -> str:
    text = _ESCAPE.sub(lambda escape: escape[3] or chr(int(escape[1] or escape[2], 16)), unquote(text))
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # Join the pairs of surrogates.


def _fold(text: str) -> str:
    """Return the same text for each way to capitalize a text, and to compose its accented letters."""
    if text.isascii():
        return text.lower()
    # Turkish pairs a dotless small letter with `I`, and a dotted capital with `i`.
    folded = text.casefold().replace("i\N{COMBINING DOT ABOVE}", "i").replace("\N{LATIN SMALL LETTER DOTLESS I}", "i")
    return unicodedata.normalize("NFC", folded)
