"""Read the models of a whole value with one call of pydantic.

msgspec hands the fields of each model to `decode_hook`, which writes them as JSON for pydantic to parse. That works
wherever a model is in an annotation, but takes several times as long as the validation itself. `ModelReader` avoids the
detour for the usual annotations: `Model`, `list[Model]` and `dict[str, Model]`, each of which may be optional.
"""

import typing
from collections.abc import Callable, Sequence
from types import NoneType, UnionType
from typing import Any, Self

import msgspec

from echomq.serialization.models import ModelFields, forget_unset, is_pydantic_model, load_list, to_json
from echomq.serialization.post_init import contains_post_init, restore_list_fields

_Write = Callable[[object], bytes | None]
"""Writes stored data as JSON for pydantic, or returns None if that would change it."""


class ModelReader:
    """Reads the values of one annotation. Its methods return None if they leave a value to `decode_hook`."""

    __slots__ = ("_cls", "_container")

    def __init__(self, cls: Any, container: type | None) -> None:
        self._cls = cls
        self._container = container

    @classmethod
    def find(cls, hint: object) -> Self | None:
        """Return a reader for an annotation, if it is one of the usual ones."""
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if (
            origin in (typing.Union, UnionType)
            and len(members := [arg for arg in arguments if arg is not NoneType]) == 1
        ):
            return cls.find(members[0])
        if origin in (list, Sequence) and arguments and is_pydantic_model(arguments[0]):
            return cls(arguments[0], list)
        if origin is dict and len(arguments) > 1 and arguments[0] is str and is_pydantic_model(arguments[1]):
            return cls(arguments[1], dict)
        return cls(hint, None) if is_pydantic_model(hint) else None

    def read_json(self, text: bytes) -> Any:
        """Read JSON that has no type tags."""
        if text.strip() == b"null":
            return None
        if self._container is dict or not self._cls.__pydantic_complete__ or contains_post_init(self._cls):
            return self.read(msgspec.json.decode(text), msgspec.json.encode)
        if self._container is list:
            return load_list(self._cls, text)
        models = load_list(self._cls, b"[%b]" % text)
        return models[0] if models is not None and len(models) == 1 else None

    def read(self, stored: Any, write: _Write = to_json) -> Any:
        """Read a value that was decoded without an annotation, and whose tags have been restored."""
        if self._container is None:
            models = None if stored is None else self._load([stored], write)
            return models and models[0]
        if self._container is list:
            return self._load(stored, write) if type(stored) is list else None
        if type(stored) is not dict or not {str}.issuperset(map(type, stored)):
            return None
        models = self._load(list(stored.values()), write)
        return None if models is None else dict(zip(stored, models, strict=True))

    def _load(self, stored: list[Any], write: _Write) -> list[Any] | None:
        if (text := write(stored)) is None or (models := load_list(self._cls, text)) is None:
            return None
        if contains_post_init(self._cls):
            restore_list_fields(self._cls, models, stored)
        if ModelFields in map(type, stored):
            for model, fields in zip(models, stored, strict=True):
                if type(fields) is ModelFields:
                    forget_unset(model, fields)
        return models
