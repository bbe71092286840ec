"""Functions whose hints are all texts, as they are under this import, and name what comes later or never."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from echomq.tasks import Context, Depends

if TYPE_CHECKING:
    from decimal import Decimal

__all__ = ["Later", "connect", "forward", "injected", "only_for_checkers"]


def connect() -> object:
    return object()


def forward(ctx: Context, order: Later, many: list[Later]) -> Later:
    return order


def only_for_checkers(user_id: int, price: Decimal) -> None: ...


def injected(
    user_id: int, ctx: Context | None = None, *, link: Annotated[Any, Depends(connect)] = None, note: str = ""
) -> None: ...


@dataclass
class Later:
    number: int
