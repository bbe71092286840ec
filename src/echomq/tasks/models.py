"""What is pydantic's in a hint, without importing pydantic: whoever writes such a hint has imported it already."""

from typing import Final, Protocol, Self, TypeGuard

__all__ = ["PydanticModel", "is_pydantic_constraint", "is_pydantic_model", "model_from_json", "model_to_json"]


# What `Field(gt=0)` and `PositiveInt` consist of. Both are pydantic's words for it.
_RULES: Final = {("annotated_types", "BaseMetadata"), ("annotated_types", "GroupedMetadata")}


class PydanticModel(Protocol):
    """What is used of a pydantic model."""

    def model_dump_json(self, *, by_alias: bool, round_trip: bool) -> str:
        """Return the model as JSON."""
        ...

    @classmethod
    def model_validate_json(cls, text: bytes) -> Self:
        """Return the model that a JSON text describes. Raises a ValueError with `errors()`."""
        ...


def is_pydantic_model(kind: object) -> TypeGuard[type[PydanticModel]]:
    """Say whether a class is a pydantic model."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_validate_json")


def is_pydantic_constraint(extra: object) -> bool:
    """Say whether something in an `Annotated` hint is a rule that only pydantic keeps. A description is none."""
    kinds = {(kind.__module__, kind.__name__) for kind in type(extra).__mro__}
    if ("pydantic.fields", "FieldInfo") in kinds:
        return bool(getattr(extra, "metadata", None))
    is_validator = type(extra).__module__ == "pydantic.functional_validators"
    return is_validator or not kinds.isdisjoint(_RULES)


def model_to_json(model: PydanticModel) -> bytes:
    """Return a model as JSON that it can be made from again. Raises what its serializers raise."""
    return model.model_dump_json(by_alias=True, round_trip=True).encode()


def model_from_json(kind: type[PydanticModel], text: bytes) -> PydanticModel:
    """Return the model of a JSON text, by its own rules. Raises `ValueError` with one sentence for all."""
    try:
        return kind.model_validate_json(text)
    except ValueError as error:
        raise ValueError(_sentence(kind, error)) from None


def _sentence(kind: type[PydanticModel], error: ValueError) -> str:
    errors = getattr(error, "errors", None)
    if not callable(errors):
        return f"{kind.__name__}: {error}"
    parts = (f"{'.'.join(str(step) for step in each['loc']) or 'as a whole'}: {each['msg']}" for each in errors())
    return f"{kind.__name__} refuses it ({'; '.join(parts)})"
