"""Encodes the progress that a task reports, and decodes the data of a report. No I/O.

A report is a JSON object with the optional fields `fraction`, `message` and `value`, which holds the report's data.
"""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import msgspec

from echomq._utils.text import to_text
from echomq._utils.validation import to_plain_number
from echomq.engine.tasks.status import parse_progress
from echomq.errors import InvalidOptionError
from echomq.protocol.validation import MAX_PROGRESS_DATA_BYTES
from echomq.serialization.codecs import describe_codec_error, encode
from echomq.serialization.durable import decode_unchecked, encode_unchecked
from echomq.serialization.roundtrip import field_names
from echomq.serialization.tags import TypeRegistry


class ProgressReports:
    """Encodes the reports of one attempt, and combines the task's own reports with the fraction of `ctx.iterate`.

    Each report of the task replaces its previous report. An iteration only supplies the fraction.
    """

    def __init__(self, types: TypeRegistry) -> None:
        self._types = types
        self._message: str | None = None
        self._data: bytes | None = None
        self._iterated_fraction: float | None = None
        self._follows_iteration = True
        self._has_warned = False

    def report(self, fraction: object, message: object, data: object) -> bytes:
        """Encode the arguments of `Context.progress`. Never raises, because a report must not fail its job."""
        if data is None and _is_structured(message):
            message, data = None, message
        self._data = None if data is None else self._encode_data(data)
        self._message = None if message is None else to_text(message)
        if fraction is None or (clamped := _clamp_fraction(fraction)) is None:
            return encode_progress(self._iterated_fraction, self._message, self._data)
        self._iterated_fraction = None
        self._follows_iteration &= clamped == 0
        return encode_progress(clamped, self._message, self._data)

    def report_iteration(self, fraction: float) -> bytes | None:
        """Encode an iteration's fraction with the task's last message and data.

        Returns None if the task has reported a fraction above 0, because the loop may then be one stage of many.
        """
        if not self._follows_iteration:
            return None
        self._iterated_fraction = min(fraction, 1)
        return encode_progress(self._iterated_fraction, self._message, self._data)

    def _encode_data(self, data: object) -> bytes | None:
        try:
            if len(encoded := encode_unchecked(data, self._types)) <= MAX_PROGRESS_DATA_BYTES:
                return encoded
            problem = f"It exceeds {MAX_PROGRESS_DATA_BYTES} bytes. Use `ctx.emit` for anything that grows"
        except InvalidOptionError as error:
            problem = str(error)
        if not self._has_warned:
            self._has_warned = True
            logging.getLogger("echomq.tasks").warning("Leaving out the `data` of `ctx.progress`. %s", problem)
        return None


def encode_progress(fraction: float | None, message: str | None, data: bytes | None = None) -> bytes:
    """Encode a report, omitting fields that are None. `data` is JSON. Never raises."""
    fields: dict[str, object] = {}
    if fraction is not None and (clamped := _clamp_fraction(fraction)) is not None:
        fields["fraction"] = clamped
    if message is not None:
        fields["message"] = to_text(message)
    if data is not None:
        fields["value"] = msgspec.Raw(data)
    return msgspec.json.encode(fields)


def encode_yielded(task_name: str, value: object) -> bytes:
    """Encode a yielded value as progress: a float from 0 to 1 is the fraction, and a string is the message."""
    if type(value) not in (float, int, str):
        value = to_plain_number(value)
    if isinstance(value, float) and 0 <= round(value, 9) <= 1:  # A sum of fractions can miss 1 slightly.
        return encode_progress(value, None)
    if isinstance(value, str):
        return encode_progress(None, value)
    try:
        return encode_progress(None, None, encode("json", value))
    except Exception as error:
        problem = f"{task_name} yielded {type(value).__name__}, which cannot be encoded: {describe_codec_error(error)}"
        return encode_progress(None, problem)


def decode_progress_data(report: str | bytes | None, types: TypeRegistry) -> Any:
    """Return the data of a progress report with its types restored, or None if the report has no data."""
    if (value := parse_progress(report).value) is None:
        return None
    try:
        return decode_unchecked(msgspec.json.encode(value), types)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return value


def _is_structured(message: object) -> bool:
    """Return whether a message is really data. Anything else, such as a lazy translation, is shown as its `str`."""
    if message is None or isinstance(message, str | BaseException):
        return False
    return isinstance(message, Mapping | list | tuple | set | frozenset) or field_names(message) is not None


def _clamp_fraction(value: Any) -> float | None:
    try:
        number = value if type(value) in (float, int) else float(value.__float__())  # Unlike `float`, parses no text.
    except Exception:
        _warn_of_fraction(type(value).__name__)
        return None
    return None if number != number else min(max(number, 0), 1)  # `isnan` would fail for a huge integer.


@lru_cache(maxsize=16)  # Warns once for each type.
def _warn_of_fraction(type_name: str) -> None:
    message = "Ignoring the `fraction` of `ctx.progress`, because %s is not a number. Pass text as `message=`"
    logging.getLogger("echomq.tasks").warning(message, type_name)
