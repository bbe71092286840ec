"""Migration of payloads from older task versions."""

from typing import Any

import pytest

from echomq.errors import DecodeError, InvalidOptionError, InvalidTaskError, UnknownTaskError
from echomq.tasks import Task
from tests.unit.engine.tasks.helpers import FakeApp, make_app


def versioned_task(version: int = 3) -> tuple[FakeApp, Task[..., None]]:
    app = make_app()

    @app.task(name="welcome", version=version)
    def welcome(user_id: int, language: str) -> None: ...

    return app, welcome


def decode_kwargs(app: FakeApp, payload: bytes) -> dict[str, Any]:
    return app.registry.decode(payload).to_call_args({})[1]


def test_upgrades_are_chained() -> None:
    app, welcome = versioned_task()

    @welcome.upgrade(from_version=1)
    def renamed(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"user_id": arguments["user"]}

    @welcome.upgrade(from_version=2)
    def added(arguments: dict[str, Any]) -> dict[str, Any]:
        return {**arguments, "language": "de"}

    expected = {"user_id": 42, "language": "de"}
    assert decode_kwargs(app, b'{"task":"welcome","args":{"user":42}}') == expected
    assert decode_kwargs(app, b'{"task":"welcome","v":1,"args":{"user":42}}') == expected
    assert decode_kwargs(app, b'{"task":"welcome","v":2,"args":{"user_id":42}}') == expected
    assert decode_kwargs(app, b'{"task":"welcome","v":3,"args":{"user_id":42,"language":"de"}}') == expected
    assert decode_kwargs(app, b"\x82\xa4task\xa7welcome\xa4args\x81\xa4user\x2a") == expected
    assert renamed({"user": 1}) == {"user_id": 1}


def test_upgraded_arguments_are_validated() -> None:
    app, welcome = versioned_task(version=2)
    welcome.upgrade(from_version=1)(lambda arguments: {"user_id": "x"})

    with pytest.raises(DecodeError, match=r"Expected `int`, got `str` - at `\$.user_id`"):
        decode_kwargs(app, b'{"task":"welcome"}')


def test_missing_upgrade_raises_decode_error() -> None:
    app, welcome = versioned_task()
    welcome.upgrade(from_version=1)(lambda arguments: arguments)

    with pytest.raises(DecodeError, match="upgrade from version 2 is missing"):
        decode_kwargs(app, b'{"task":"welcome"}')


def test_newer_version_raises_unknown_task_error() -> None:
    app, _ = versioned_task()

    with pytest.raises(UnknownTaskError, match="at version 3, but the job needs version 4") as exc_info:
        decode_kwargs(app, b'{"task":"welcome","v":4,"args":"of any form"}')
    assert (exc_info.value.task, exc_info.value.version) == ("welcome", 4)


def test_failing_upgrade_raises_decode_error_with_cause() -> None:
    app, welcome = versioned_task(version=2)
    welcome.upgrade(from_version=1)(lambda arguments: {"user_id": arguments["user"]})

    with pytest.raises(DecodeError, match="upgrade from version 1 raised KeyError") as exc_info:
        decode_kwargs(app, b'{"task":"welcome","args":{}}')
    assert isinstance(exc_info.value.__cause__, KeyError)


@pytest.mark.parametrize("result", [None, [], "text"])
def test_upgrade_must_return_a_dict(result: Any) -> None:
    app, welcome = versioned_task(version=2)
    welcome.upgrade(from_version=1)(lambda _: result)

    with pytest.raises(DecodeError, match="instead of a dict"):
        decode_kwargs(app, b'{"task":"welcome","args":{}}')


def test_upgrade_result_must_be_serializable() -> None:
    app, welcome = versioned_task(version=2)
    welcome.upgrade(from_version=1)(lambda _: {"user_id": len})

    with pytest.raises(DecodeError, match="cannot serialize"):
        decode_kwargs(app, b'{"task":"welcome","args":{}}')


@pytest.mark.parametrize("arguments", [b"[]", b"1", b'{"a":'])
def test_arguments_must_be_a_map(arguments: bytes) -> None:
    app, welcome = versioned_task(version=2)
    welcome.upgrade(from_version=1)(lambda given: given)

    with pytest.raises(DecodeError):
        decode_kwargs(app, b'{"task":"welcome","args":%b}' % arguments)


@pytest.mark.parametrize("from_version", [0, 3, 4, -1, True, "1", 1.0])
def test_from_version_must_be_older_than_the_task(from_version: Any) -> None:
    with pytest.raises(InvalidOptionError, match=r"below the task's version \(3\)"):
        versioned_task()[1].upgrade(from_version=from_version)(lambda arguments: arguments)


def test_rejects_duplicate_upgrade() -> None:
    welcome = versioned_task()[1]
    welcome.upgrade(from_version=1)(lambda arguments: arguments)
    with pytest.raises(InvalidTaskError, match="from version 1 is already registered"):
        welcome.upgrade(from_version=1)(lambda arguments: arguments)
