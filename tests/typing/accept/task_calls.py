"""Correct calls of `node` and `enqueue_many`, which neither checker may report."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, assert_type

from echomq import BatchItem, Context, Depends, EchoMQ, JobHandle, Task
from echomq.errors import PartialEnqueueError
from echomq.workflows import Node, chain, group

app = EchoMQ()


@dataclass
class Order:
    id: int


class Pair(NamedTuple):
    price: int
    label: str


@app.task
def count() -> int:
    return 1


@app.task
def show(value: float) -> str:
    return str(value)


@app.task
async def tag(ctx: Context, price: int, label: str) -> str:
    return f"{price} {label}"


@app.task
def mail(user: int, subject: str = "", urgent: bool = False) -> None: ...


@app.task
def sweep(days: int = 1) -> None: ...


@app.task
def resize(path: str, *, width: int) -> None: ...


@app.task
def crop(path: str, *, width: int = 1, pool: str = Depends(str)) -> None: ...


@app.task
def add_all(*values: int) -> None: ...


@app.task
def join(separator: str, *values: int, **labels: str) -> None: ...


@app.task
def total(values: Sequence[int], weights: list[float] | None = None) -> None: ...


@app.task
def report(row: tuple[int, str]) -> None: ...


@app.task
def ship(order: Order | None, mode: Literal["air", "sea"], notes: dict[str, object], copies: int = 1) -> None: ...


@app.task
def wide(a: int, b: str, c: int, d: str, e: int, f: str = "") -> None: ...


@app.task
def anything(value: Any, other: int = 0) -> None: ...


@app.batch_task(max_size=10)
def score(items: list[BatchItem[str, float]]) -> None: ...


def nodes(numbers: list[int], unknown: Any, keywords: dict[str, int], by_name: Task[..., int]) -> None:
    number, text = count.node(), show.node(1)
    assert_type(tag.node(1, "a"), Node[str])
    assert_type(tag.node(number, text), Node[str])
    assert_type(tag.options(lane="acme").node(unknown, text), Node[str])
    assert_type(by_name.node(text, 1, other=number), Node[int])
    chain(number, tag.node("a"), tag.node(price=1), resize.node(width=number))
    chain(number, tag.node(label="a"), mail.node(1, text))
    chain(number, tag.node(text))
    tag.node(price=1, label=text)
    tag.node(number.optional(), label=chain(number, show.node()))
    show.node(number)
    mail.node(number, urgent=True)
    resize.node(text, width=1)
    resize.node(text, **keywords)
    add_all.node(*numbers)
    add_all.node(*[count.node() for _ in numbers])
    add_all.node(1, number, 2, number, 3)
    join.node(text, number, 2, first=text)
    total.node([number, count.node()])
    total.node((count.node() for _ in numbers), [1, 2])
    total.node(each for each in numbers)
    total.node([], group(number, count.node()))
    report.node(group(number, text))
    report.node((number, text))
    ship.node(Order(1), "air", {"count": 1}, number)
    ship.node("air", {"count": 1})
    ship.node(None, "air", unknown)
    wide.node(text, number, "d", 5)
    anything.node(text, number)
    score.node(text)


async def many(ids: list[int], labels: dict[int, str], rows: list[tuple[Any, ...]], by_name: Task[..., int]) -> None:
    assert_type(tag.enqueue_many([(1, "a"), tag.message(2, label="b")]), list[JobHandle[str]])
    assert_type(await tag.aenqueue_many(labels.items()), list[JobHandle[str]])
    assert_type(tag.enqueue_many(rows), list[JobHandle[str]])
    assert_type(by_name.enqueue_many([(1,), ("a", 2)]), list[JobHandle[int]])
    tag.options(lane="acme").enqueue_many(zip(ids, "abc", strict=True))
    tag.enqueue_many([Pair(1, "a")])
    tag.enqueue_many([])
    count.enqueue_many([()] * 3)
    show.enqueue_many((each,) for each in ids)
    mail.enqueue_many([(1,), (2, "Hello"), (3, "Hello", True), mail.options(delay=60).message(user=4)])
    await mail.aenqueue_many([(each,) for each in ids])
    sweep.enqueue_many([(), (2,)])
    resize.enqueue_many(resize.message("a", width=width) for width in ids)
    crop.enqueue_many([("a",), crop.message("b", width=2)])
    add_all.enqueue_many([(), (1,), (1, 2, 3)])
    join.enqueue_many([(",",), (",", 1, 2)])
    total.enqueue_many([([1], [1, 2])])
    total.enqueue_many([([1], None), (ids,)])
    report.enqueue_many([((1, "a"),)])
    ship.enqueue_many([(Order(1), "air", {"count": 1})])
    ship.enqueue_many([(None, "air", {}), (None, "sea", {}, 2)])
    wide.enqueue_many([(1, "b", 3, "d", 5), (1, "b", 3, "d", 5, "f")])
    anything.enqueue_many([("a",), (1, 2)])
    try:
        score.enqueue_many([("a",)])
    except PartialEnqueueError as error:
        score.enqueue_many(error.remaining)


def generic[**P, R](task: Task[P, R], rows: list[tuple[Any, ...]], *args: P.args, **kwargs: P.kwargs) -> Node[R]:
    task.enqueue_many(rows)
    task.enqueue_many([task.message(*args, **kwargs)])
    return task.node(*args, **kwargs)
