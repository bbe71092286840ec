from typing import Any

import pytest

from echomq.errors import DecodeError, InvalidOptionError, InvalidTaskError, UnknownTaskError
from echomq.tasks import Task
from tests.unit.tasks.helpers import FakeApp, make_app


def made(v: int = 3) -> tuple[FakeApp, Task[..., None]]:
    here = make_app()

    @here.task(version=v)
    def welcome(user_id: int, language: str) -> None: ...

    return here, welcome


def call(here: FakeApp, payload: bytes) -> dict[str, Any]:
    return here.registry.decode(payload).to_call_args({})[1]


def test_older_payloads_go_through_one_upgrade_after_the_other() -> None:
    here, welcome = made()

    @welcome.upgrade(from_version=1)
    def renamed(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"user_id": arguments["user"]}

    @welcome.upgrade(from_version=2)
    def added(arguments: dict[str, Any]) -> dict[str, Any]:
        return {**arguments, "language": "de"}

    there = {"user_id": 42, "language": "de"}
    assert call(here, b'{"task":"welcome","args":{"user":42}}') == there
    assert call(here, b'{"task":"welcome","v":1,"args":{"user":42}}') == there
    assert call(here, b'{"task":"welcome","v":2,"args":{"user_id":42}}') == there
    assert call(here, b'{"task":"welcome","v":3,"args":{"user_id":42,"language":"de"}}') == there
    assert call(here, b"\x82\xa4task\xa7welcome\xa4args\x81\xa4user\x2a") == there
    assert renamed({"user": 1}) == {"user_id": 1}


def test_what_an_upgrade_makes_is_checked_like_any_payload() -> None:
    here, welcome = made(v=2)
    welcome.upgrade(from_version=1)(lambda arguments: {"user_id": "x"})

    with pytest.raises(DecodeError, match=r"Expected `int`, got `str` - at `\$.user_id`"):
        call(here, b'{"task":"welcome"}')


def test_a_version_without_an_upgrade_is_unfit() -> None:
    here, welcome = made()
    welcome.upgrade(from_version=1)(lambda arguments: arguments)

    with pytest.raises(DecodeError, match="it is of v=2, from which the task has no upgrade"):
        call(here, b'{"task":"welcome"}')


def test_a_later_version_may_be_known_elsewhere() -> None:
    here, _ = made()

    with pytest.raises(UnknownTaskError, match="is known here as v=3 only, and the payload is v=4") as refused:
        call(here, b'{"task":"welcome","v":4,"args":"of any form"}')
    assert (refused.value.task, refused.value.version) == ("welcome", 4)


def test_an_upgrade_that_fails_makes_the_payload_unfit_and_keeps_the_cause() -> None:
    here, welcome = made(v=2)
    welcome.upgrade(from_version=1)(lambda arguments: {"user_id": arguments["user"]})

    with pytest.raises(DecodeError, match="its upgrade from v=1 raised KeyError") as refused:
        call(here, b'{"task":"welcome","args":{}}')
    assert isinstance(refused.value.__cause__, KeyError)


@pytest.mark.parametrize("answer", [None, [], "text"])
def test_an_upgrade_that_returns_no_dict_makes_the_payload_unfit(answer: Any) -> None:
    here, welcome = made(v=2)
    welcome.upgrade(from_version=1)(lambda _: answer)

    with pytest.raises(DecodeError, match=r"returned a .*, not a dict"):
        call(here, b'{"task":"welcome","args":{}}')


def test_what_an_upgrade_returns_must_be_able_to_travel() -> None:
    here, welcome = made(v=2)
    welcome.upgrade(from_version=1)(lambda _: {"user_id": len})

    with pytest.raises(DecodeError, match="has no form that can travel"):
        call(here, b'{"task":"welcome","args":{}}')


@pytest.mark.parametrize("arguments", [b"[]", b"1", b'{"a":'])
def test_arguments_without_names_cannot_be_upgraded(arguments: bytes) -> None:
    here, welcome = made(v=2)
    welcome.upgrade(from_version=1)(lambda given: given)

    with pytest.raises(DecodeError):
        call(here, b'{"task":"welcome","args":%b}' % arguments)


@pytest.mark.parametrize("from_version", [0, 3, 4, -1, True, "1", 1.0])
def test_an_upgrade_is_from_a_version_before(from_version: Any) -> None:
    with pytest.raises(InvalidOptionError, match=r"a version before the task's own, v=3"):
        made()[1].upgrade(from_version=from_version)(lambda arguments: arguments)


def test_there_is_one_upgrade_from_a_version() -> None:
    welcome = made()[1]
    welcome.upgrade(from_version=1)(lambda arguments: arguments)
    with pytest.raises(InvalidTaskError, match="two upgrades from v=1"):
        welcome.upgrade(from_version=1)(lambda arguments: arguments)
