"""Common mistakes in applications get a useful error, or do no harm."""

import asyncio
import gc
import weakref

import pytest

from echomq import EchoMQ
from echomq._utils.errors import CredentialsError
from echomq.connector.options import ConnectionOptions
from echomq.errors import HandshakeError
from tests.support.topologies import ClusterDeployment


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # The loops are closed with their sockets open.
def test_closing_a_loop_without_cancelling_its_tasks_logs_nothing(
    cluster: ClusterDeployment, caplog: pytest.LogCaptureFixture
) -> None:
    app = EchoMQ(cluster.url)

    async def view() -> None:
        await app.ajobs("mail").enqueue(b"x")

    abandoned = weakref.WeakSet[asyncio.AbstractEventLoop]()
    for _ in range(3):
        abandoned.add(loop := asyncio.new_event_loop())
        loop.run_until_complete(view())
        loop.close()
        del loop
    asyncio.run(view())  # Discards the connector of the last loop.
    app.close()
    gc.collect()
    assert not abandoned
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []


@pytest.mark.slow
def test_failing_credentials_callback_is_not_reported_as_unreachable_nodes(cluster: ClusterDeployment) -> None:
    def get_token() -> str:
        raise KeyError("TOKEN")

    app = EchoMQ(cluster.url, credentials=get_token, connection=ConnectionOptions(reply_timeout=1))
    with pytest.raises(CredentialsError):
        app.jobs("mail").is_paused()
    app.close()


def test_database_number_on_a_cluster(cluster: ClusterDeployment) -> None:
    with pytest.raises(HandshakeError, match="only database 0"), EchoMQ(f"{cluster.url}/1"):
        pass
