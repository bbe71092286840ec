"""Retry policies and the `Retry`, `Snooze` and `Fail` exceptions."""

import pickle
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.engine.tasks.retry import (
    ControlFlow,
    RetryDecision,
    RetryPolicy,
    RetryStrategy,
    decide_retry,
    find_control_flow,
)
from echomq.errors import DecodeError, InvalidOptionError, JobTimeoutError
from echomq.tasks import Fail, RateLimited, Retry, Snooze


class NetworkError(Exception): ...


class DnsError(NetworkError): ...


def group(*members: BaseException) -> BaseException:
    return BaseExceptionGroup("", members)


def fail_on_dns(error: BaseException, _attempt: int) -> RetryDecision:
    return Fail("dns") if isinstance(error, DnsError) else Retry(7)


def strategy_raising(error: BaseException) -> RetryStrategy:
    def retry_strategy(_error: BaseException, _attempt: int) -> None:
        raise error

    return retry_strategy


def faulty_strategy(error: BaseException, attempt: int) -> Retry:
    raise RuntimeError(f"{error} {attempt}")


@pytest.mark.parametrize(
    ("policy", "error", "expected"),
    [
        (RetryPolicy(), NetworkError(), Retry()),
        (RetryPolicy(), KeyboardInterrupt(), Retry()),
        # Exception types
        (RetryPolicy(retry_on=(NetworkError,)), DnsError(), Retry()),
        (RetryPolicy(retry_on=(NetworkError,)), ValueError(), Fail("not retried: retry_on allows only NetworkError")),
        (
            RetryPolicy(retry_on=(NetworkError,) * 9),
            ValueError(),
            Fail(f"not retried: retry_on allows only {', '.join(['NetworkError'] * 5)} and 4 more"),
        ),
        (RetryPolicy(retry_on=()), NetworkError(), Fail("not retried: retry_on is empty")),
        (RetryPolicy(never_retry=(NetworkError,)), DnsError(), Fail("not retried: NetworkError is in never_retry")),
        (
            RetryPolicy(never_retry=(DnsError,), retry_on=(NetworkError,)),
            DnsError(),
            Fail("not retried: DnsError is in never_retry"),
        ),
        (RetryPolicy(never_retry=(DnsError,), retry_on=(NetworkError,)), NetworkError(), Retry()),
        (RetryPolicy(retry_on=(TimeoutError,)), JobTimeoutError(), Retry()),
        (RetryPolicy(retry_on=(Exception,)), JobTimeoutError(), Retry()),
        (RetryPolicy(retry_on=(DnsError,)), JobTimeoutError(), Fail("not retried: retry_on allows only DnsError")),
        (
            RetryPolicy(never_retry=(TimeoutError,)),
            JobTimeoutError(),
            Fail("not retried: TimeoutError is in never_retry"),
        ),
        # Exception groups
        (
            RetryPolicy(retry_on=(NetworkError,)),
            ExceptionGroup("", [DnsError(), ExceptionGroup("", [NetworkError()])]),
            Retry(),
        ),
        (RetryPolicy(retry_on=(ExceptionGroup,)), ExceptionGroup("", [ValueError()]), Retry()),
        (
            RetryPolicy(retry_on=(NetworkError,)),
            ExceptionGroup("", [DnsError(), ValueError()]),
            Fail("not retried: retry_on allows only NetworkError"),
        ),
        (
            RetryPolicy(never_retry=(DnsError,)),
            ExceptionGroup("", [ValueError(), ExceptionGroup("", [DnsError()])]),
            Fail("not retried: DnsError is in never_retry"),
        ),
        # Retry strategies
        (RetryPolicy(retry_strategy=lambda _, attempt: Retry(attempt)), NetworkError(), Retry(3)),
        (RetryPolicy(retry_strategy=lambda error, _: Fail(type(error).__name__)), NetworkError(), Fail("NetworkError")),
        (RetryPolicy(retry_strategy=lambda *_: None), NetworkError(), Retry()),
        (RetryPolicy(retry_strategy=lambda *_: None, retry_on=(DnsError,)), DnsError(), Retry()),
        (RetryPolicy(retry_strategy=lambda *_: Retry(0.005), retry_on=()), NetworkError(), Retry(0.005)),
        (
            RetryPolicy(retry_strategy=lambda *_: Retry(0.005), never_retry=(NetworkError,)),
            NetworkError(),
            Fail("not retried: NetworkError is in never_retry"),
        ),
        (
            RetryPolicy(retry_strategy=faulty_strategy),
            NetworkError(),
            Retry(reason="`retry_strategy` raised RuntimeError and was ignored"),
        ),
        (RetryPolicy(retry_strategy=strategy_raising(Fail("no use"))), NetworkError(), Fail("no use")),
        (RetryPolicy(retry_strategy=strategy_raising(Snooze(0.009))), NetworkError(), Snooze(0.009)),
        (RetryPolicy(retry_strategy=strategy_raising(Retry())), NetworkError(), Retry()),
        (
            RetryPolicy(retry_strategy=strategy_raising(SystemExit(1))),
            NetworkError(),
            Retry(reason="`retry_strategy` raised SystemExit and was ignored"),
        ),
        (
            RetryPolicy(retry_strategy=lambda *_: 5),  # type: ignore[arg-type]
            NetworkError(),
            Retry(reason="`retry_strategy` returned int and was ignored"),
        ),
        # Decisions raised by the task
        (RetryPolicy(), Snooze(0.009), Snooze(0.009)),
        (RetryPolicy(never_retry=(BaseException,), retry_strategy=faulty_strategy), Snooze(0.009), Snooze(0.009)),
        (RetryPolicy(), Retry(0.009), Retry(0.009)),
        (RetryPolicy(never_retry=(BaseException,)), Retry(), Retry()),
        (RetryPolicy(), Fail("no such user"), Fail("no such user")),
        (RetryPolicy(retry_strategy=lambda *_: Retry(0.005)), Fail("no such user"), Fail("no such user")),
        (RetryPolicy(), BaseExceptionGroup("", [Fail("in a group")]), Fail("in a group")),
        (RetryPolicy(), BaseExceptionGroup("", [ValueError(), Fail("one"), Fail("one")]), Fail("one")),
        # The members of a group
        (RetryPolicy(), group(Snooze(1), group(Snooze(3), Snooze(2))), Snooze(3)),
        (RetryPolicy(), group(Snooze(60), RateLimited(60), RateLimited(5)), RateLimited(60)),
        (RetryPolicy(), group(Retry(1), Snooze(9), Retry(2)), Retry(9)),
        (RetryPolicy(retry_on=(DnsError,)), group(Snooze(9), Retry(2)), Retry(9)),
        (
            RetryPolicy(never_retry=(DnsError,)),
            group(Snooze(9), DnsError()),
            Fail("not retried: DnsError is in never_retry"),
        ),
        (RetryPolicy(retry_strategy=fail_on_dns), group(NetworkError(), group(DnsError())), Fail("dns")),
        (RetryPolicy(retry_strategy=fail_on_dns), group(NetworkError(), NetworkError()), Retry(7)),
        (RetryPolicy(), group(OSError(), DecodeError("a", "cut")), Fail("Cannot decode payload of task a: cut")),
        # Permanent errors
        (
            RetryPolicy(),
            DecodeError("welcome", "truncated"),
            Fail("Cannot decode payload of task welcome: truncated"),
        ),
    ],
)
def test_rule_precedence(policy: RetryPolicy, error: BaseException, expected: RetryDecision) -> None:
    decision = decide_retry(policy, error, 3)
    assert (type(decision), vars(decision)) == (type(expected), vars(expected))


def test_handles_very_deep_and_wide_exception_groups() -> None:
    error: Exception = DnsError()
    for _ in range(5_000):
        error = ExceptionGroup("", [error])
    assert isinstance(decide_retry(RetryPolicy(retry_on=(NetworkError,)), error, 1), Retry)
    wide = ExceptionGroup("", [DnsError() for _ in range(5_000)])
    assert isinstance(decide_retry(RetryPolicy(never_retry=(DnsError,)), wide, 1), Fail)


@given(
    attempt=st.integers(0, 10**9),
    error=st.sampled_from([NetworkError(), Snooze(0.001), Fail("x"), Retry(), SystemExit()]),
)
def test_always_returns_a_decision(attempt: int, error: BaseException) -> None:
    assert isinstance(decide_retry(RetryPolicy(retry_strategy=faulty_strategy), error, attempt), RetryDecision)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"max_attempts": 0}, "max_attempts"),
        ({"max_attempts": True}, "max_attempts"),
        ({"backoff": 5}, "backoff"),
        ({"retry_on": (int,)}, "retry_on"),
        ({"retry_on": [ValueError]}, "retry_on"),
        ({"never_retry": (ValueError(),)}, "never_retry"),
        ({"retry_strategy": 5}, "retry_strategy"),
    ],
)
def test_rejects_invalid_policy(options: dict[str, Any], name: str) -> None:
    with pytest.raises(InvalidOptionError, match=f"^{name} must be"):
        RetryPolicy(**options)


def test_decisions_validate_their_arguments() -> None:
    with pytest.raises(InvalidOptionError, match="delay"):
        Retry(-1)
    with pytest.raises(InvalidOptionError, match="reason"):
        Fail(ValueError())  # type: ignore[arg-type]


def test_decisions_keep_their_delay_and_reason() -> None:
    retry = Retry(0.5, reason="the shop is closed")

    assert Snooze(timedelta(minutes=1)).delay_ms == 60_000
    assert (retry.delay_ms, retry.reason) == (500, "the shop is closed")
    assert Retry().delay_ms is None
    assert Fail("no such user").reason == "no such user"


@pytest.mark.parametrize("decision", [Snooze(5), Retry(), Retry(5, "later"), Fail("no")])
def test_decisions_bypass_except_exception_and_can_be_pickled(decision: ControlFlow) -> None:
    assert not isinstance(decision, Exception)

    copy = pickle.loads(pickle.dumps(decision))
    assert type(copy) is type(decision)
    assert (str(copy), vars(copy)) == (str(decision), vars(decision))


def test_finds_decision_in_nested_single_member_groups() -> None:
    decision = Snooze(5)
    assert find_control_flow(decision) is decision
    assert find_control_flow(BaseExceptionGroup("", [BaseExceptionGroup("", [decision])])) is decision


def test_ignores_decision_grouped_with_other_errors() -> None:
    assert find_control_flow(BaseExceptionGroup("", [Snooze(5), ValueError()])) is None
    assert find_control_flow(ValueError()) is None


def test_ignores_decision_nested_too_deeply() -> None:
    error: BaseException = Snooze(5)
    for _ in range(11_000):
        error = BaseExceptionGroup("", [error])
    assert find_control_flow(error) is None


def test_snooze_and_fail_reject_invalid_arguments() -> None:
    with pytest.raises(InvalidOptionError):
        Snooze(-1)
    with pytest.raises(InvalidOptionError):
        Snooze("1")  # type: ignore[arg-type]
    with pytest.raises(InvalidOptionError, match="reason"):
        Fail(7)  # type: ignore[arg-type]
