"""Declaring a task loads no lazy import, and using it loads only the types of its arguments."""

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from echomq import InvalidArgumentsError
from echomq.app import state_of
from tests.unit.engine.tasks.helpers import round_trip

pytestmark = [
    pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15"),
    pytest.mark.sample(one_in=1),  # The run on Python 3.15 is not a repeat of these tests.
]

MODELS = """
import dataclasses, enum
from lazyshop.tasks import job

LEAST = 1

class Kind(enum.Enum):
    made = "made"

@dataclasses.dataclass
class Order:
    number: int
"""
DATABASE = """
class Session: ...

def connect():
    return Session()
"""
HEADER = """
import dataclasses, functools
from typing import Annotated, Literal
import msgspec
import lazyshop
from echomq import BatchItem, Context, Depends, EchoMQ, Limit, Secret
lazy from lazyshop.models import LEAST, Kind, Order
lazy from lazyshop.database import Session, connect

app = EchoMQ()
type Orders = list[Order]

@dataclasses.dataclass
class Cart:
    order: "Order"

def logged(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))
"""
Load = Callable[[str], Any]


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["deferred", "strings"])
def load(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Return a function that imports a module of tasks, whose lazily imported models import that module in turn."""

    def load(source: str) -> Any:
        files = {"__init__": "lazy from lazyshop.models import Order", "models": MODELS, "database": DATABASE}
        (tmp_path / "lazyshop").mkdir()
        for name, text in {**files, "tasks": request.param + HEADER + source}.items():
            (tmp_path / "lazyshop" / f"{name}.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("lazyshop.tasks")

    yield load
    for name in [name for name in sys.modules if name.startswith("lazyshop")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        ("Order", "Order(1)"),
        ("list[Order] | None", "[Order(1)]"),
        ("Secret[Order]", "Order(1)"),
        ("lazyshop.Order", "Order(1)"),
        ("Orders", "[Order(1)]"),
        ("Cart", "Cart(Order(1))"),
        ("Literal[Kind.made]", "Kind.made"),
        ("Annotated[int, msgspec.Meta(ge=LEAST)]", "1"),
    ],
)
def test_type_is_loaded_on_first_use(load: Load, hint: str, value: str) -> None:
    options = 'tags=["n:{n}"], limit=Limit(concurrency=1, key="n")'
    tasks = load(f"@app.task({options})\n@logged\ndef job(n: int, value: {hint}) -> object: return value")
    assert "lazyshop.models" not in sys.modules

    with pytest.raises(InvalidArgumentsError):
        tasks.job.message(1, 0)
    sent = eval(value, tasks.__dict__)
    assert round_trip(tasks.job, 1, sent) == sent


@pytest.mark.parametrize(
    "source",
    [
        "@app.task\nasync def job() -> Order: ...",
        "@app.every(60)\n@app.task\ndef job(order: Order | None = None) -> None: ...",
        "@app.batch_task\ndef job(items: list[BatchItem[Order]]) -> None: ...",
    ],
    ids=["result", "schedule", "batch"],
)
def test_other_declarations_load_nothing(load: Load, source: str) -> None:
    tasks = load(source)
    assert "lazyshop.models" not in sys.modules
    assert (tasks.job.definition.result_ttl_ms is None) == source.endswith("-> None: ...")
    state_of(tasks.app).registry.check()
    assert "lazyshop.models" in sys.modules


@pytest.mark.parametrize(
    "parameter", ["db: Session = Depends(lambda: Session())", "db: Annotated[Session, Depends(lambda: Session())]"]
)
def test_type_of_a_dependency_is_only_loaded_by_its_provider(load: Load, parameter: str) -> None:
    tasks = load(f"@app.task\ndef job(order: Order, {parameter}) -> None: ...")

    tasks.job.message(tasks.Order(1))
    assert "lazyshop.database" not in sys.modules
    [injected] = tasks.job.definition.schema.codec.injected
    assert type(injected.dependency.provider()) is tasks.Session


def test_lazy_provider_is_loaded(load: Load) -> None:
    tasks = load("@app.task\ndef job(db: Annotated[Session, Depends(connect)]) -> None: ...")
    assert "lazyshop.database" not in sys.modules

    [injected] = tasks.job.definition.schema.codec.injected
    assert injected.dependency.provider is tasks.connect
