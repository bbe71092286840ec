import types
from typing import Any

import pytest

from echomq.errors import DecodeError, InvalidTaskError, UnknownTaskError
from echomq.tasks import Context
from tests.unit.tasks.helpers import make_app


def welcome(ctx: Context, user_id: int) -> str:
    return f"welcome {user_id}"


def test_a_payload_is_read_to_its_last_argument() -> None:
    here = make_app()
    task = here.task(queue="mail", timeout=30)(welcome)

    request = here.registry.decode(b'{"task":"welcome","args":{"user_id":42},"headers":{"trace":"1"},"expires_at":5}')
    assert request.definition is task.definition
    assert [(each.name, each.dependency) for each in request.injected] == [("ctx", Context)]
    assert request.to_call_args({"ctx": None}) == ((), {"user_id": 42, "ctx": None})
    assert (request.timeout_ms, dict(request.headers)) == (30_000, {"trace": "1"})
    assert [request.is_expired(now) for now in (4, 5, 6)] == [False, True, True]


def test_the_callers_limit_goes_before_the_tasks() -> None:
    here = make_app()
    here.task(timeout=30)(welcome)

    request = here.registry.decode(b'{"task":"welcome","args":{"user_id":42},"timeout_ms":7}')
    assert (request.timeout_ms, request.headers, request.is_expired(2**60)) == (7, {}, False)


def test_a_payload_in_the_other_encoding_is_read_as_well() -> None:
    here = make_app()
    here.task(encoding="msgpack")(welcome)

    assert here.registry.decode(b'{"task":"welcome","args":{"user_id":42}}').to_call_args({})[1] == {"user_id": 42}
    assert here.registry.decode(b"\x82\xa4task\xa7welcome\xa4args\x81\xa7user_id\x2a").to_call_args({})[1] == {
        "user_id": 42
    }


def test_a_payload_that_does_not_fit_is_told_from_one_for_somebody_else() -> None:
    here = make_app()
    here.task(welcome)

    with pytest.raises(
        DecodeError, match=r"does not fit the task welcome: Expected `int`, got `str` - at `\$.user_id`"
    ):
        here.registry.decode(b'{"task":"welcome","args":{"user_id":"x"}}')
    with pytest.raises(UnknownTaskError, match="the task goodbye is not known here") as unknown:
        here.registry.decode(b'{"task":"goodbye","args":{"user_id":"x"}}')
    assert (unknown.value.task, unknown.value.version) == ("goodbye", None)
    for payload in (None, b"", b"hello"):
        with pytest.raises(DecodeError, match="names no task"):
            here.registry.decode(payload)


def test_a_second_task_of_a_name_is_refused_with_both_places() -> None:
    here = make_app()
    here.task(welcome)

    with pytest.raises(InvalidTaskError, match=r"it is declared at .*test_registry.py:.* and at .*: give one of them"):

        @here.task(name="welcome")
        def other() -> None: ...

    assert len(here.registry) == 1
    assert here.registry.get("welcome").__wrapped__ is welcome  # type: ignore[attr-defined]  # as functools has it


def test_a_module_that_was_imported_twice_is_named_under_both_names() -> None:
    here = make_app()
    here.task(welcome)
    again = types.FunctionType(welcome.__code__, {**globals(), "__name__": "__main__"})
    again.__annotations__ = welcome.__annotations__

    with pytest.raises(InvalidTaskError, match=f"was imported twice, as {__name__} and __main__: import it once"):
        here.task(again)


def test_a_registry_knows_its_tasks_and_queues() -> None:
    here = make_app()
    tasks: list[Any] = [here.task(queue=queue, name=queue)(welcome) for queue in ("mail", "bills")]

    assert list(here.registry) == tasks
    assert here.registry.queues == {"mail", "bills"}
    here.registry.check()
