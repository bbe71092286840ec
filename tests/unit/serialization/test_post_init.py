"""A reader receives the field values that were sent, although `__post_init__` runs again while they are decoded."""

import enum
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, Self, TypedDict, TypeVar
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from echomq import EchoMQ
from echomq.errors import DecodeError
from echomq.serialization.codecs import Encoding
from echomq.serialization.durable import ResultOf, codec_for
from echomq.serialization.tags import TypeRegistry
from tests.unit.serialization.test_values import BERLIN, all_encodings, echo_task

T = TypeVar("T")
DISK = SimpleNamespace(size=3, reads=0)
"""Stands for a file that grows while a job waits."""


@pytest.fixture(autouse=True)
def reset_disk() -> None:
    DISK.size, DISK.reads = 3, 0


def read_size() -> Any:
    DISK.reads += 1
    return DISK.size


@dataclass
class Upload:
    name: str
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.size = read_size()
        self.handle = f"open {self.name}"


@dataclass(frozen=True, slots=True)
class FrozenUpload:
    name: str
    size: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", read_size())


@attrs.define
class AttrsUpload:
    name: str
    size: int = 0

    def __attrs_post_init__(self) -> None:
        self.size = read_size()


class StructUpload(msgspec.Struct, rename="upper", tag=True):
    name: str
    size: int = 0

    def __post_init__(self) -> None:
        self.size = read_size()


class ArrayUpload(StructUpload, array_like=True):
    pass


class ModelUpload(pydantic.BaseModel):
    name: str
    size: int = pydantic.Field(default=0, alias="sizeInBytes")

    def model_post_init(self, _context: object, /) -> None:
        self.size = read_size()


class ValidatedUpload(pydantic.BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.lower)]
    owner: str = ""
    size: int = 0

    @pydantic.field_validator("owner")
    @classmethod
    def strip(cls, owner: str) -> str:
        return owner.strip()

    @pydantic.model_validator(mode="after")
    def measure(self) -> Self:
        self.size = read_size()
        return self


@pydantic.dataclasses.dataclass
class PydanticDataclassUpload:
    name: str
    size: int = 0

    def __post_init__(self) -> None:
        self.size = read_size()


class Folder(pydantic.BaseModel):
    models: dict[str, list[ModelUpload]]
    record: FrozenUpload | None


class Line(pydantic.BaseModel):
    """Leaves one field unset that is stored, and one that is not."""

    id: UUID = pydantic.Field(default_factory=uuid4)
    quantity: int = 1


class Order(ValidatedUpload):
    lines: list[Line]
    _first: Line = pydantic.PrivateAttr()

    def model_post_init(self, _context: object, /) -> None:
        self._first = self.lines[0]


@dataclass
class Cart:
    lines: list[Line]
    coupon: Any
    tags: Collection[int]
    size: int = 0

    def __post_init__(self) -> None:
        self.first, self.size = self.lines[0], read_size()
        self.coupon, self.tags = Line.model_validate(self.coupon), frozenset(self.tags)


class Sizes(pydantic.RootModel[list[int]]):
    def model_post_init(self, _context: object, /) -> None:
        self.root[0] = read_size()


@dataclass
class Page(Generic[T]):
    items: list[T]
    total: int = 0
    details: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.total = self.details.setdefault("first", {})["size"] = read_size()


@dataclass
class Tree:
    upload: Upload
    children: "list[Tree]"


@dataclass
class Node:
    size: int
    children: "list[Node]"

    def __post_init__(self) -> None:
        self.size = read_size()


@dataclass
class Part:
    size: int = 0


@dataclass
class Archive:
    """Changes the records inside it, which have no `__post_init__` of their own."""

    parts: list[Part]

    def __post_init__(self) -> None:
        for part in self.parts:
            part.size = read_size()


class OtherUpload(StructUpload):
    pass


class Pair(NamedTuple):
    upload: Upload
    note: str = ""


class Entry(TypedDict):
    upload: Upload


class Level(enum.Enum):
    LOW = 3
    HIGH = 8


@dataclass
class Snapshot:
    """Has a changing field of each kind that is not stored as itself."""

    id: UUID = field(init=False)
    at: datetime = field(init=False)
    price: Decimal | None = field(init=False)
    level: Level = field(init=False)
    state: Literal["small", "large"] = field(init=False)
    blocks: dict[int, tuple[bytes, timedelta]] = field(init=False)
    seen: set[Path] = field(init=False)

    def __post_init__(self) -> None:
        size = read_size()
        self.id, self.at, self.level = uuid4(), datetime(2030, 1, size, tzinfo=UTC), Level(size)
        self.price, self.state = (None, "small") if size == 3 else (Decimal(size), "large")
        self.blocks, self.seen = {size: (b"\xff" * size, timedelta(size))}, {Path(str(size))}


def examples() -> Iterator[tuple[Any, object]]:
    records: Any = (Upload, FrozenUpload, AttrsUpload, StructUpload, ArrayUpload, ModelUpload, ValidatedUpload)
    yield from ((cls, cls(name="a")) for cls in (*records, PydanticDataclassUpload))
    upload = Upload("a")
    yield list[Upload], [upload, Upload("b")]
    yield Upload | None, upload
    yield Annotated[Upload, {"not": "hashable"}], upload
    yield Annotated[list[Upload], msgspec.Meta(description="All files")], [upload]
    yield Upload | ModelUpload, upload
    yield StructUpload | ArrayUpload | None, ArrayUpload("a")
    yield dict[int, tuple[Upload, ...]], {1: (upload,)}
    yield frozenset[FrozenUpload], frozenset({FrozenUpload("a")})
    yield tuple[Upload, datetime], (upload, datetime(2030, 1, 2, tzinfo=BERLIN))  # The time zone needs a type tag.
    yield tuple[Page[UUID], datetime], (Page([uuid4()]), datetime(2030, 1, 2, tzinfo=BERLIN))
    yield list[StructUpload | OtherUpload | list[Upload] | int], [OtherUpload("a"), StructUpload("b"), [upload], 1]
    yield Archive, Archive([Part()])
    yield Pair, Pair(upload)
    yield Entry, {"upload": upload}
    yield Tree, Tree(upload, [Tree(Upload("b"), [])])
    yield Page[Upload], Page([upload])
    yield Page[ModelUpload], Page([ModelUpload(name="a")])
    yield Folder, Folder(models={"x": [ModelUpload(name="a")]}, record=FrozenUpload("b"))
    yield Sizes, Sizes([0, 1])
    yield Snapshot, Snapshot()


EXAMPLES = list(examples())
all_examples = pytest.mark.parametrize(("hint", "sent"), EXAMPLES, ids=[type(each).__name__ for _, each in EXAMPLES])


def receive(hint: Any, stored: bytes) -> Any:
    return echo_task(hint).definition.schema.codec.decode(b'{"value":%b}' % stored).value  # type: ignore[attr-defined]


def test_task_receives_the_size_that_the_file_had_when_it_was_enqueued(tmp_path: Path) -> None:
    @dataclass
    class File:
        path: Path
        size: int = 0

        def __post_init__(self) -> None:
            self.size = self.path.stat().st_size

    (path := tmp_path / "report").write_text("abc")
    arguments: Any = echo_task(File).definition.schema.codec
    stored = arguments.encode((File(path),), {})[0]
    path.write_text("abcdefgh")
    assert arguments.decode(stored).value.size == 3


@all_encodings
@all_examples
def test_argument_and_result_keep_their_fields(hint: Any, sent: object, encoding: Encoding) -> None:
    schema: Any = echo_task(hint, encoding).definition.schema
    argument, result = schema.codec.encode((sent,), {})[0], schema.results.encode(sent)
    DISK.size = 8
    assert repr(schema.codec.decode(argument).value) == repr(sent)
    assert repr(schema.results.decode(result)) == repr(sent)


@all_examples
def test_value_that_is_already_out_of_date_can_be_enqueued(hint: Any, sent: object) -> None:
    arguments: Any = echo_task(hint).definition.schema.codec
    DISK.size = 8
    assert repr(arguments.decode(arguments.encode((sent,), {})[0]).value) == repr(sent)


@pytest.mark.parametrize("cls", [Upload, ModelUpload])
@pytest.mark.parametrize("is_annotated", [True, False])
def test_replayed_step_keeps_its_fields(cls: Any, is_annotated: bool) -> None:
    codec = codec_for(ResultOf(cls if is_annotated else Any), TypeRegistry())
    stored = codec.encode(cls(name="a"))
    DISK.size = 8
    assert codec.decode(stored).size == 3


def test_registered_class_keeps_its_fields() -> None:
    app = EchoMQ()
    app.register_type(Upload)
    arguments: Any = echo_task(Any, app=app).definition.schema.codec
    stored = arguments.encode(([Upload("a")],), {})[0]
    DISK.size = 8
    assert arguments.decode(stored).value[0].size == 3


def test_post_init_runs_once_if_it_changes_nothing() -> None:
    receive(list[Page[Upload]], b'[{"items":[{"name":"a","size":3}],"total":3,"details":{"first":{"size":3}}}]')
    assert DISK.reads == 2  # Once for the page, and once for its upload.


def test_nesting_does_not_multiply_the_calls_of_post_init() -> None:
    node = receive(Node, b'{"size":1,"children":[' * 50 + b"]}" * 50)
    assert (node.size, node.children[0].size, DISK.reads) == (1, 1, 2 * 50)


def test_model_can_hold_a_dataclass_whose_annotations_only_pydantic_resolves() -> None:
    @dataclass
    class Inner:
        number: int

    @dataclass
    class Outer:
        inner: "Inner"

    class Holder(ModelUpload):
        outer: Outer

    holder = receive(Holder, b'{"name":"a","sizeInBytes":1,"outer":{"inner":{"number":2}}}')
    assert (holder.size, holder.outer) == (1, Outer(Inner(2)))


def test_post_init_still_sets_what_is_not_stored() -> None:
    assert receive(Upload, b'{"name":"a","size":1}').handle == "open a"
    assert receive(FrozenUpload, b'{"name":"a"}').size == 3
    assert receive(ModelUpload, b'{"name":"a"}').size == 3


def test_post_init_can_still_reject_a_value() -> None:
    DISK.size = 5  # Not a `Level`.
    with pytest.raises(DecodeError):
        receive(Snapshot, b'{"level":3}')


def test_post_init_can_still_convert_a_field() -> None:
    @dataclass
    class Report:
        path: Any
        level: int | Any
        size: int = 0

        def __post_init__(self) -> None:
            self.path, self.level, self.size = Path(self.path), Level(self.level), read_size()

    report = receive(Report, b'{"path":"a/b","level":8,"size":1}')
    assert (report.path, report.level, report.size) == (Path("a/b"), Level.HIGH, 1)


@pytest.mark.parametrize("later_size", [3, 8])
def test_fields_that_post_init_has_not_changed_are_not_replaced(later_size: int) -> None:
    orders: Any = echo_task(Order).definition.schema.codec
    carts: Any = echo_task(Cart).definition.schema.codec
    sent_order, sent_cart = Order(name="a", lines=[Line()]), Cart([Line()], {"id": uuid4()}, [9, 1, 17])
    stored_order, stored_cart = orders.encode((sent_order,), {})[0], carts.encode((sent_cart,), {})[0]
    DISK.size = later_size
    order, cart = orders.decode(stored_order).value, carts.decode(stored_cart).value
    assert (order, cart) == (sent_order, sent_cart)
    assert order._first is order.lines[0]
    assert cart.first is cart.lines[0]
    assert order.lines[0].model_fields_set == set()


def test_shared_object_that_post_init_assigns_is_not_modified() -> None:
    shared = Upload("shared")

    @dataclass
    class Job:
        upload: Upload

        def __post_init__(self) -> None:
            self.upload = shared

    assert receive(Job, b'{"upload":{"name":"a","size":1}}').upload.name == "a"
    assert (shared.name, shared.size) == ("shared", 3)


def test_field_validators_still_clean_up_what_another_producer_sends() -> None:
    upload = receive(ValidatedUpload, b'{"name":"A","owner":" ada ","size":"1"}')
    assert (upload.name, upload.owner, upload.size) == ("a", "ada", 1)


def test_items_that_a_validator_has_reordered_keep_their_own_fields() -> None:
    class Sorted(pydantic.BaseModel):
        uploads: list[ModelUpload]

        @pydantic.field_validator("uploads")
        @classmethod
        def sort(cls, uploads: list[ModelUpload]) -> list[ModelUpload]:
            return sorted(uploads, key=lambda upload: upload.name)

    uploads = receive(Sorted, b'{"uploads":[{"name":"b"},{"name":"a"}]}').uploads
    assert [upload.name for upload in uploads] == ["a", "b"]
