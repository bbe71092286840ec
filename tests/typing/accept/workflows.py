"""A chain of any length has the result type of its last member."""

from typing import Any, assert_type

from echomq import Task
from echomq.workflows import Workflow, chain, group


def chains(count: Task[[], int], show: Task[[int], str]) -> None:
    first, last = count.node(), show.node()
    assert_type(chain(first, last).enqueue().result(), str)
    assert_type(chain(first.optional(), last), Workflow[str])
    assert_type(chain(first, first, group(last)), Workflow[list[str]])
    assert_type(chain(first, first, first, last), Workflow[str])
    assert_type(chain(first.optional(), first, first, first, last), Workflow[str])
    assert_type(chain(first, first, first, first, first, first, first, last), Workflow[str])
    assert_type(chain([first, last]), Workflow[Any])
