import pickle
from datetime import timedelta

import pytest

from echomq.errors import InvalidOptionError
from echomq.tasks import Context, ControlFlow, Fail, Retry, Snooze
from echomq.tasks.retry import find_control_flow


def test_a_context_raises_the_decisions() -> None:
    context = Context()
    with pytest.raises(Snooze) as snoozed:
        context.snooze(timedelta(minutes=1))
    with pytest.raises(Retry) as retried:
        context.retry(0.5, reason="the shop is closed")
    with pytest.raises(Retry) as retried_by_policy:
        context.retry()
    with pytest.raises(Fail) as failed:
        context.fail("no such user")

    assert snoozed.value.delay_ms == 60_000
    assert (retried.value.delay_ms, retried.value.reason) == (500, "the shop is closed")
    assert retried_by_policy.value.delay_ms is None
    assert failed.value.reason == "no such user"


@pytest.mark.parametrize("signal", [Snooze(5), Retry(), Retry(5, "later"), Fail("no")])
def test_a_signal_is_no_exception_that_a_handler_catches_and_crosses_processes(signal: ControlFlow) -> None:
    assert not isinstance(signal, Exception)

    copy = pickle.loads(pickle.dumps(signal))
    assert type(copy) is type(signal)
    assert (str(copy), vars(copy)) == (str(signal), vars(signal))


def test_a_signal_out_of_a_task_group_is_found_in_its_group() -> None:
    signal = Snooze(5)
    assert find_control_flow(signal) is signal
    assert find_control_flow(BaseExceptionGroup("", [BaseExceptionGroup("", [signal])])) is signal


def test_a_group_with_other_failures_is_a_failure() -> None:
    assert find_control_flow(BaseExceptionGroup("", [Snooze(5), ValueError()])) is None
    assert find_control_flow(ValueError()) is None


def test_a_group_that_is_too_deep_is_a_failure() -> None:
    error: BaseException = Snooze(5)
    for _ in range(2_000):
        error = BaseExceptionGroup("", [error])
    assert find_control_flow(error) is None


def test_what_cannot_be_meant_is_refused() -> None:
    with pytest.raises(InvalidOptionError):
        Context().snooze(-1)
    with pytest.raises(InvalidOptionError):
        Snooze(1.5)  # type: ignore[arg-type]
    with pytest.raises(InvalidOptionError, match="reason"):
        Context().fail(7)  # type: ignore[arg-type]
