"""Wrong arguments to `node` and `enqueue_many`. Both checkers report each of these lines."""

from tests.typing.accept.task_calls import count, crop, mail, resize, score, ship, show, sweep, tag, wide


def nodes() -> None:
    number, text = count.node(), show.node(1)
    count.node(1)  # error: call-overload
    show.node("a")  # error: arg-type
    show.node(text)  # error: arg-type
    show.node(1, 2)  # error: call-overload
    show.options(lane="acme").node("a")  # error: arg-type
    tag.node("a", 1)  # error: call-overload
    tag.node(number, 1)  # error: call-overload
    tag.node(text, "a")  # error: arg-type
    tag.node(b"a")  # error: arg-type
    tag.node(count, "a")  # error: call-overload
    mail.node(1, "a", "urgent")  # error: arg-type
    resize.node(1, width=1)  # error: call-overload
    ship.node(None, "land", {})  # error: arg-type
    score.node(number)  # error: arg-type


async def many(ids: list[int], names: list[str]) -> None:
    count.enqueue_many([(1,)])  # error: list-item
    show.enqueue_many([("a",)])  # error: list-item
    show.enqueue_many(ids)  # error: arg-type
    show.enqueue_many((name,) for name in names)  # error: misc
    show.enqueue_many([(1, 2)])  # error: list-item
    show.enqueue_many([count.message()])  # error: list-item
    tag.enqueue_many([(1,)])  # error: list-item
    tag.options(lane="acme").enqueue_many(zip(names, ids, strict=True))  # error: arg-type, arg-type
    mail.enqueue_many([(1,), (2, 3)])  # error: list-item
    sweep.enqueue_many([("a",)])  # error: list-item
    resize.enqueue_many([("a",)])  # error: list-item
    crop.enqueue_many([(1,)])  # error: list-item
    wide.enqueue_many([(1, "b")])  # error: list-item
    score.enqueue_many([(1,)])  # error: list-item
    await tag.aenqueue_many([("a", 1)])  # error: list-item
    await mail.aenqueue_many([("a",)])  # error: list-item
