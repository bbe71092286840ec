"""Sample functions with postponed annotations, including forward references and a `TYPE_CHECKING` import."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from echomq.tasks import Context, Depends

if TYPE_CHECKING:
    from decimal import Decimal

__all__ = ["Later", "connect", "forward", "injected", "uses_type_checking_import"]


def connect() -> object:
    return object()


def forward(ctx: Context, order: Later, many: list[Later]) -> Later:
    return order


def uses_type_checking_import(user_id: int, price: Decimal) -> None: ...


def injected(
    ctx: Context | None, user_id: int, *, connection: Annotated[Any, Depends(connect)] = None, note: str = ""
) -> None: ...


@dataclass
class Later:
    number: int
