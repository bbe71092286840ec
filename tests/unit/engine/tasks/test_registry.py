"""Task lookup and payload decoding."""

import sys
import types
from typing import Any

import pytest

from echomq.errors import DecodeError, InvalidTaskError, UnknownTaskError
from echomq.tasks import Context
from tests.unit.engine.tasks.helpers import make_app


def welcome(ctx: Context, user_id: int) -> str:
    return f"welcome {user_id}"


def test_decodes_arguments_and_options() -> None:
    app = make_app()
    task = app.task(name="welcome", queue="mail", timeout=30)(welcome)

    request = app.registry.decode(b'{"task":"welcome","args":{"user_id":42},"headers":{"trace":"1"},"expires_at":5}')
    assert request.definition is task.definition
    assert [(param.name, param.dependency) for param in request.codec.injected] == [("ctx", Context)]
    assert request.to_call_args({"ctx": None}) == ((), {"user_id": 42, "ctx": None})
    assert (request.timeout_ms, dict(request.headers)) == (30_000, {"trace": "1"})
    assert request.envelope.expires_at == 5


def test_job_timeout_overrides_task_timeout() -> None:
    app = make_app()
    app.task(name="welcome", timeout=30)(welcome)

    request = app.registry.decode(b'{"task":"welcome","args":{"user_id":42},"timeout_ms":7}')
    assert (request.timeout_ms, request.headers, request.envelope.expires_at) == (7, {}, None)


def test_decodes_either_encoding() -> None:
    app = make_app()
    app.task(name="welcome", encoding="msgpack")(welcome)

    assert app.registry.decode(b'{"task":"welcome","args":{"user_id":42}}').to_call_args({})[1] == {"user_id": 42}
    assert app.registry.decode(b"\x82\xa4task\xa7welcome\xa4args\x81\xa7user_id\x2a").to_call_args({})[1] == {
        "user_id": 42
    }


def test_distinguishes_invalid_payload_from_unknown_task() -> None:
    app = make_app()
    app.task(name="welcome")(welcome)

    with pytest.raises(DecodeError, match=r"task welcome: Expected `int`, got `str` - at `\$.user_id`"):
        app.registry.decode(b'{"task":"welcome","args":{"user_id":"x"}}')
    with pytest.raises(UnknownTaskError, match="goodbye is not registered") as unknown:
        app.registry.decode(b'{"task":"goodbye","args":{"user_id":"x"}}')
    assert (unknown.value.task, unknown.value.version) == ("goodbye", None)
    for payload in (None, b"", b"hello"):
        with pytest.raises(DecodeError, match="Cannot decode payload: "):
            app.registry.decode(payload)


def test_duplicate_name_error_shows_both_locations() -> None:
    app = make_app()
    app.task(name="welcome")(welcome)

    with pytest.raises(InvalidTaskError, match=r"both .*test_registry.py:\d+ and .*test_registry.py:\d+"):

        @app.task(name="welcome")
        def other() -> None: ...

    assert len(app.registry) == 1
    assert app.registry.get("welcome").definition.function is welcome


def test_double_import_error_shows_both_module_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "again", sys.modules[__name__])
    app = make_app()
    app.task(welcome)
    duplicate = types.FunctionType(welcome.__code__, {**globals(), "__name__": "again"})
    duplicate.__annotations__ = welcome.__annotations__

    with pytest.raises(InvalidTaskError, match=f"was imported twice, as {__name__} and again"):
        app.task(duplicate)


def test_registering_twice_is_not_reported_as_double_import() -> None:
    app = make_app()
    app.task(welcome)

    with pytest.raises(InvalidTaskError, match="already registered"):
        app.task(welcome)


def test_lists_tasks_and_queues() -> None:
    app = make_app()
    tasks: list[Any] = [app.task(queue=queue, name=queue)(welcome) for queue in ("mail", "bills")]

    assert list(app.registry) == tasks
    assert app.registry.queues == {"mail", "bills"}
    app.registry.check()
