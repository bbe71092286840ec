"""A worker whose class lacks a field defers the jobs that use the field, and runs the others."""

import dataclasses
from collections.abc import Callable, Iterable
from types import GenericAlias
from typing import Any, NamedTuple, NotRequired, TypedDict
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from echomq import EchoMQ
from echomq._utils.errors import SignatureMismatchError
from echomq.app import state_of
from echomq.serialization.codecs import Encoding
from echomq.serialization.envelope import decode_envelope, decrypt_payload, encrypt_payload
from echomq.serialization.results import ResultCodec
from echomq.serialization.tags import TypeRegistry

Fields = list[tuple[Any, ...]]
KEYS = ["1a" * 32, "hash:" + "2b" * 32]
ORDER: Fields = [("order", int)]
WITH_AMOUNT: Fields = [*ORDER, ("amount", int, 0)]


def make_model(name: str, fields: Fields, **options: Any) -> Any:
    options |= {key: (hint, *(rest or [...])) for key, hint, *rest in fields}
    return pydantic.create_model(name, **options)


def make_attrs(name: str, fields: Fields) -> Any:
    namespace = {key: rest[0] for key, _, *rest in fields if rest}
    return attrs.define(type(name, (), {"__annotations__": {key: hint for key, hint, *_ in fields}, **namespace}))


def make_typed_dict(name: str, fields: Fields) -> Any:
    return TypedDict(name, {key: NotRequired[hint] if rest else hint for key, hint, *rest in fields})  # type: ignore[operator]


KINDS: dict[str, Callable[[str, Fields], Any]] = {
    "dataclass": dataclasses.make_dataclass,
    "struct": msgspec.defstruct,
    "array-struct": lambda name, fields: msgspec.defstruct(name, fields, array_like=True),
    "renamed-struct": lambda name, fields: msgspec.defstruct(name, fields, rename="upper", omit_defaults=True),
    "model": make_model,
    "attrs": make_attrs,
    "typed-dict": make_typed_dict,
}
record = KINDS["dataclass"]


def declare(hint: Any, app: EchoMQ | None = None, **options: Any) -> Any:
    def function(value: Any) -> None: ...

    function.__annotations__ = {"value": hint}
    return (app or EchoMQ()).task(name="job", **options)(function)


def receive(hint: Any, payload: bytes, app: EchoMQ | None = None) -> Any:
    app = app or EchoMQ()
    declare(hint, app)
    return state_of(app).registry.decode(payload).to_call_args({})[1]["value"]


def send(hint: Any, value: object, **options: Any) -> bytes:
    payload: bytes = declare(hint, **options).message(value).payload()
    return payload


def assert_deferred(hint: Any, payload: bytes, app: EchoMQ | None = None) -> None:
    with pytest.raises(SignatureMismatchError):
        receive(hint, payload, app)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_defers_the_job_unless_it_has_its_default(kind: str, encoding: Encoding) -> None:
    old, new = KINDS[kind]("Refund", ORDER), KINDS[kind]("Refund", WITH_AMOUNT)
    payload = send(new, new(order=7, amount=5), encoding=encoding)

    assert_deferred(old, payload)
    assert receive(new, payload) == new(order=7, amount=5)
    assert receive(old, send(new, new(order=7), encoding=encoding)) == old(order=7)
    assert receive(new, send(old, old(order=7), encoding=encoding)) == new(order=7)


def in_field(kind: str) -> Callable[[Any], tuple[Any, Callable[[Any], Any]]]:
    def nest(cls: Any) -> tuple[Any, Callable[[Any], Any]]:
        outer = KINDS[kind]("Batch", [("items", list[cls])])
        return outer, lambda item: outer(items=[item])

    return nest


PLACES: dict[str, Callable[[Any], tuple[Any, Callable[[Any], Any]]]] = {
    "list": lambda cls: (GenericAlias(list, cls), lambda item: [cls(order=1)] * 20 + [item]),
    "dict": lambda cls: (GenericAlias(dict, (str, GenericAlias(tuple, (cls, int)))), lambda item: {"a": (item, 1)}),
    "generator": lambda cls: (GenericAlias(Iterable, cls), lambda item: iter([item])),
    "union": lambda cls: (cls | UUID | str, lambda item: item),
    **{kind: in_field(kind) for kind in ("dataclass", "struct", "model", "typed-dict")},
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["dataclass", "model", "typed-dict"])
def test_unknown_field_of_a_nested_record_defers_the_job(kind: str, place: str) -> None:
    old, new = KINDS[kind]("Refund", ORDER), KINDS[kind]("Refund", WITH_AMOUNT)
    (old_hint, _), (new_hint, wrap) = PLACES[place](old), PLACES[place](new)
    payload = send(new_hint, wrap(new(order=7, amount=5)))

    assert_deferred(old_hint, payload)
    assert receive(new_hint, payload)
    assert receive(old_hint, send(new_hint, wrap(new(order=7))))


def test_longer_named_tuple_defers_the_job() -> None:
    class Old(NamedTuple):
        order: int

    class New(NamedTuple):
        order: int
        amount: int = 0

    assert_deferred(Old, send(New, New(7, 5)))


def test_field_of_another_member_of_a_union_does_not_count_as_known() -> None:
    charge = msgspec.defstruct("Charge", WITH_AMOUNT, tag=True)
    old, new = (msgspec.defstruct("Refund", fields, tag=True) for fields in (ORDER, WITH_AMOUNT))
    hints: Any = [list[cls | charge] for cls in (old, new)]  # type: ignore[valid-type]

    assert_deferred(hints[0], send(hints[1], [new(7, 5), charge(7, 5)]))
    assert receive(hints[0], send(hints[1], [new(7), charge(7, 5)])) == [old(7), charge(7, 5)]


def test_class_can_be_renamed_or_replaced() -> None:
    new = record("Refund", WITH_AMOUNT)
    payload = send(new, new(7, 5))

    assert_deferred(record("Repayment", ORDER), payload)
    for hint in (*(make("Repayment", WITH_AMOUNT) for make in (record, make_model, make_typed_dict)), dict):
        assert receive(hint, payload) == hint(order=7, amount=5)


def test_model_knows_its_aliases_and_extra_fields() -> None:
    new = record("Refund", WITH_AMOUNT)
    payload = send(new, new(7, 5))
    cents = pydantic.Field(validation_alias=pydantic.AliasChoices("cents", "amount"))

    assert receive(make_model("Refund", [*ORDER, ("cents", int, cents)]), payload).cents == 5
    assert receive(make_model("Refund", ORDER, __config__={"extra": "allow"}), payload).amount == 5

    lenient = make_model("Refund", ORDER, __config__={"extra": "allow"})
    assert_deferred(make_model("Refund", ORDER), send(lenient, lenient(order=7, amount=5)))


def test_registered_class_is_checked_without_an_annotation() -> None:
    old_app, new_app, new = EchoMQ(), EchoMQ(), record("Refund", WITH_AMOUNT)
    old_app.register_type(record("Refund", ORDER))
    new_app.register_type(new)

    assert_deferred(Any, new_app.task_by_name("job").message(new(7, 5)).payload(), old_app)


def test_factory_gives_a_default_only_if_it_is_a_class() -> None:
    old = record("Refund", ORDER)
    with_notes = record("Refund", [*ORDER, ("notes", list[str], dataclasses.field(default_factory=list))])
    with_key = record("Refund", [*ORDER, ("key", UUID, dataclasses.field(default_factory=uuid4))])

    assert receive(old, send(with_notes, with_notes(7))) == old(7)
    assert_deferred(old, send(with_notes, with_notes(7, ["part"])))
    assert_deferred(old, send(with_key, with_key(7)))


def test_plain_input_results_and_payloads_without_the_list_drop_unknown_fields() -> None:
    old, fields = record("Refund", ORDER), {"order": 7, "amount": 5}

    assert receive(old, EchoMQ().task_by_name("job").message(fields).payload()) == old(7)
    assert receive(old, msgspec.json.encode({"task": "job", "args": {"value": fields}})) == old(7)
    assert ResultCodec("job", old, "json", TypeRegistry()).decode(msgspec.json.encode(fields)) == old(7)


def test_upgrade_removes_a_field() -> None:
    before, after, app = record("Refund", WITH_AMOUNT), record("Refund", ORDER), EchoMQ()
    declare(after, app, version=2).upgrade(from_version=1)(lambda arguments: arguments)

    request = state_of(app).registry.decode(send(before, before(7, 5)))
    assert request.to_call_args({})[1] == {"value": after(7)}


def test_arguments_are_stored_whole_beside_the_list() -> None:
    new = record("Refund", WITH_AMOUNT)

    assert msgspec.json.decode(send(new, new(7))) == {
        "task": "job",
        "args": {"value": {"order": 7, "amount": 0}},
        "used_fields": [["value", "Refund", ["order"]]],
    }
    assert decode_envelope(send(dict[str, int], {"order": 7}))[0].used_fields is None


def test_node_that_awaits_a_result_lists_its_fields() -> None:
    new = record("Refund", WITH_AMOUNT)

    def function(total: int, value: Any) -> None: ...

    function.__annotations__["value"] = new
    node = EchoMQ().task(function).node(value=new(7, 5))
    assert decode_envelope(node._message.payload())[0].used_fields == (("value", "Refund", ("amount", "order")),)


def test_list_is_encrypted_and_restored() -> None:
    new, keyring = record("Refund", WITH_AMOUNT), EchoMQ(encryption_keys=KEYS).registry.keyring
    encrypted = encrypt_payload(keyring, send(new, new(7, 5)), b"owner")

    assert b"amount" not in encrypted
    assert_deferred(record("Refund", ORDER), decrypt_payload(keyring, encrypted, b"owner"))
