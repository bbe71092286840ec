"""A unique job that enqueues itself inside a transaction."""

import pytest

from echomq import Worker
from echomq.errors import JobFailedError
from tests.integration.features.transactions.shop import OpenShop, sqlite_only
from tests.support.workers import WAIT_TIMEOUT_S, fast_options


@sqlite_only
@pytest.mark.parametrize("has_outbox", [False, True])
def test_delayed_duplicate_raises_before_the_commit(open_shop: OpenShop, has_outbox: bool) -> None:
    shop, committed = open_shop(outbox=has_outbox), list[bool]()

    @shop.app.task(unique=True, max_attempts=1)
    def poll() -> None:
        with shop.engine.begin() as connection:
            poll.options(delay=1, on_commit=connection).enqueue()
        committed.append(True)

    with Worker(shop.app, options=fast_options()), pytest.raises(JobFailedError, match="Snooze"):
        poll.enqueue().result(WAIT_TIMEOUT_S)
    assert not committed
