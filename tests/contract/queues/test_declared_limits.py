"""`declared_limits`: the declaration that was last applied to a shard."""

from echomq.protocol.queues.calls import declared_limits
from tests.support.case import Case


def test_declaration_is_kept_until_it_is_replaced(case: Case) -> None:
    run, keys = case.body.run, case.keys
    assert run(declared_limits(keys)) == b""
    case.assert_state({})
    assert run(declared_limits(keys, b"first")) == run(declared_limits(keys)) == b"first"
    assert run(declared_limits(keys, b"second")) == run(declared_limits(keys)) == b"second"
