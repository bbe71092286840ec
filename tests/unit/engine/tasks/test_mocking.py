"""Tasks work with `unittest.mock` and `monkeypatch`."""

from typing import Any
from unittest import mock

import pytest

from tests.unit.engine.tasks.helpers import make_app

app = make_app()


@app.task
def charge(user_id: int) -> int:
    return user_id


@pytest.mark.parametrize("autospec", [None, True])
def test_patch_replaces_and_restores_enqueue(autospec: bool | None) -> None:
    app.backend.sent.clear()
    with mock.patch(f"{__name__}.charge.enqueue", autospec=autospec) as enqueue:
        charge.enqueue(1)
        charge.options(delay=5).enqueue(2)
    assert (enqueue.call_args_list, app.backend.sent) == ([mock.call(1), mock.call(2)], [])

    charge.enqueue(3)
    assert len(app.backend.sent) == 1


async def test_patch_object_replaces_enqueue_with_an_async_mock() -> None:
    with mock.patch.object(charge, "aenqueue") as enqueue:
        await charge.aenqueue(1)
    enqueue.assert_awaited_once_with(1)


async def test_autospec_of_a_whole_task_has_its_methods_and_no_others() -> None:
    with mock.patch(f"{__name__}.charge", autospec=True) as task:
        charge.enqueue(1)
        await charge.aenqueue(2)
        charge.options(lane=1).enqueue(3)
    task.enqueue.assert_called_once_with(1)
    task.aenqueue.assert_awaited_once_with(2)
    task.options.return_value.enqueue.assert_called_once_with(3)
    assert not hasattr(task, "enqueue_later")


def test_monkeypatch_does_not_affect_options_after_undo(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    with monkeypatch.context() as patch:
        patch.setattr(charge, "enqueue", calls.append)
        charge.enqueue(1)
    charge.options(lane="acme").enqueue(2)

    assert calls == [1]
    assert app.backend.sent[-1].options.lane == "acme"
