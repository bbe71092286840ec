"""The line with which a worker begins names the tasks that it knows."""

import pytest

from echomq.worker import worker


@pytest.mark.parametrize(
    ("tasks", "said"),
    [
        ([], "; it knows no task of this queue"),
        (["a"], "; it knows the task a"),
        (["a", "b"], "; it knows the tasks a, b"),
        (
            [f"t{number}" for number in range(10, 33)],
            f"; it knows the tasks {', '.join(f't{n}' for n in range(10, 30))} and 3 more",
        ),
    ],
)
def test_many_tasks_are_cut(tasks: list[str], said: str) -> None:
    assert worker._describe_tasks(tasks) == said
