from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.errors import DecodeError, InvalidOptionError
from echomq.tasks import Backoff, Fail, Retry, RetryPolicy, Snooze, decide_retry
from echomq.tasks.retry import RetryStrategy
from tests.support.fakes import FixedRandom

WAIT = Backoff.fixed(0.7)
DICE = FixedRandom(0.0)


class Weather(Exception): ...


class Storm(Weather): ...


def raising_it(error: BaseException) -> RetryStrategy:
    def decide(_error: BaseException, _attempt: int) -> None:
        raise error

    return decide


def raising(error: BaseException, attempt: int) -> Retry:
    raise RuntimeError(f"{error} {attempt}")


@pytest.mark.parametrize(
    ("policy", "error", "answer"),
    [
        (RetryPolicy(), Weather(), Retry(0.7)),
        (RetryPolicy(backoff=Backoff.fixed(0.005)), Weather(), Retry(0.005)),
        (RetryPolicy(), KeyboardInterrupt(), Retry(0.7)),
        # by type
        (RetryPolicy(retry_on=(Weather,)), Storm(), Retry(0.7)),
        (RetryPolicy(retry_on=(Weather,)), ValueError(), Fail("not retried: retry_on names only Weather")),
        (
            RetryPolicy(retry_on=(Weather,) * 9),
            ValueError(),
            Fail(f"not retried: retry_on names only {', '.join(['Weather'] * 5)} and 4 more"),
        ),
        (RetryPolicy(retry_on=()), Weather(), Fail("not retried: retry_on names none")),
        (RetryPolicy(never_retry=(Weather,)), Storm(), Fail("not retried: never_retry names Weather")),
        (
            RetryPolicy(never_retry=(Storm,), retry_on=(Weather,)),
            Storm(),
            Fail("not retried: never_retry names Storm"),
        ),
        (RetryPolicy(never_retry=(Storm,), retry_on=(Weather,)), Weather(), Retry(0.7)),
        # groups are their members
        (RetryPolicy(retry_on=(Weather,)), ExceptionGroup("", [Storm(), ExceptionGroup("", [Weather()])]), Retry(0.7)),
        (RetryPolicy(retry_on=(ExceptionGroup,)), ExceptionGroup("", [ValueError()]), Retry(0.7)),
        (
            RetryPolicy(retry_on=(Weather,)),
            ExceptionGroup("", [Storm(), ValueError()]),
            Fail("not retried: retry_on names only Weather"),
        ),
        (
            RetryPolicy(never_retry=(Storm,)),
            ExceptionGroup("", [ValueError(), ExceptionGroup("", [Storm()])]),
            Fail("not retried: never_retry names Storm"),
        ),
        # by function
        (RetryPolicy(retry_strategy=lambda _, attempt: Retry(attempt)), Weather(), Retry(0.003)),
        (RetryPolicy(retry_strategy=lambda error, _: Fail(type(error).__name__)), Weather(), Fail("Weather")),
        (RetryPolicy(retry_strategy=lambda *_: None), Weather(), Retry(0.7)),
        (RetryPolicy(retry_strategy=lambda *_: None, retry_on=(Storm,)), Storm(), Retry(0.7)),
        (RetryPolicy(retry_strategy=lambda *_: Retry(0.005), retry_on=()), Weather(), Retry(0.005)),
        (
            RetryPolicy(retry_strategy=lambda *_: Retry(0.005), never_retry=(Weather,)),
            Weather(),
            Fail("not retried: never_retry names Weather"),
        ),
        (
            RetryPolicy(retry_strategy=raising),
            Weather(),
            Retry(0.7, reason="the task's `decide` raised RuntimeError, so its other rules apply"),
        ),
        (RetryPolicy(retry_strategy=raising_it(Fail("no use"))), Weather(), Fail("no use")),
        (RetryPolicy(retry_strategy=raising_it(Snooze(0.009))), Weather(), Snooze(0.009)),
        (RetryPolicy(retry_strategy=raising_it(Retry())), Weather(), Retry(0.7)),
        (
            RetryPolicy(retry_strategy=raising_it(SystemExit(1))),
            Weather(),
            Retry(0.7, reason="the task's `decide` raised SystemExit, so its other rules apply"),
        ),
        (
            RetryPolicy(retry_strategy=lambda *_: 5),  # type: ignore[arg-type]  # that is the point
            Weather(),
            Retry(0.7, reason="the task's `decide` answered with a int, so its other rules apply"),
        ),
        # the handler's own word
        (RetryPolicy(), Snooze(0.009), Snooze(0.009)),
        (RetryPolicy(never_retry=(BaseException,), retry_strategy=raising), Snooze(0.009), Snooze(0.009)),
        (RetryPolicy(), Retry(0.009), Retry(0.009)),
        (RetryPolicy(never_retry=(BaseException,)), Retry(), Retry(0.7)),
        (RetryPolicy(), Fail("no such user"), Fail("no such user")),
        (RetryPolicy(retry_strategy=lambda *_: Retry(0.005)), Fail("no such user"), Fail("no such user")),
        (RetryPolicy(), BaseExceptionGroup("", [Fail("in a group")]), Fail("in a group")),
        # repeating cannot help
        (
            RetryPolicy(),
            DecodeError("welcome", "it is odd"),
            Fail("the payload does not fit the task welcome: it is odd"),
        ),
    ],
)
def test_the_first_that_has_a_say_decides(policy: RetryPolicy, error: BaseException, answer: Retry | Fail) -> None:
    assert decide_retry(policy, error, 3, DICE, backoff=WAIT) == answer


def test_the_wait_grows_with_the_attempt() -> None:
    policy = RetryPolicy(backoff=Backoff(jitter=0.0))
    assert [decide_retry(policy, Weather(), attempt, DICE) for attempt in (1, 2, 3)] == [
        Retry(1),
        Retry(2),
        Retry(4),
    ]


def test_a_group_of_any_depth_and_size_is_judged() -> None:
    error: Exception = Storm()
    for _ in range(5_000):
        error = ExceptionGroup("", [error])
    assert isinstance(decide_retry(RetryPolicy(retry_on=(Weather,)), error, 1, DICE), Retry)
    wide = ExceptionGroup("", [Storm() for _ in range(5_000)])
    assert isinstance(decide_retry(RetryPolicy(never_retry=(Storm,)), wide, 1, DICE), Fail)


@given(
    attempt=st.integers(0, 10**9), error=st.sampled_from([Weather(), Snooze(0.001), Fail("x"), Retry(), SystemExit()])
)
def test_a_decision_is_always_reached(attempt: int, error: BaseException) -> None:
    assert isinstance(decide_retry(RetryPolicy(retry_strategy=raising), error, attempt, DICE), Retry | Fail)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"max_attempts": 0}, "max_attempts"),
        ({"max_attempts": True}, "max_attempts"),
        ({"backoff": 5}, "backoff"),
        ({"retry_on": (int,)}, "retry_on"),
        ({"retry_on": [ValueError]}, "retry_on"),
        ({"never_retry": (ValueError(),)}, "never_retry"),
        ({"decide": 5}, "decide"),
    ],
)
def test_a_policy_that_cannot_be_meant_is_refused(options: dict[str, Any], name: str) -> None:
    with pytest.raises(InvalidOptionError, match=f"^{name}="):
        RetryPolicy(**options)


def test_answers_check_themselves() -> None:
    with pytest.raises(InvalidOptionError, match="delay_ms"):
        Retry(-1)
    with pytest.raises(InvalidOptionError, match="reason"):
        Fail(ValueError())  # type: ignore[arg-type]
