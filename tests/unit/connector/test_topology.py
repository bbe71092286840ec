"""The standalone topology."""

import pytest

from echomq.connector.address import parse_address
from echomq.connector.topology.base import Standalone
from echomq.protocol.call import ErrorReply

ADDRESS = parse_address("valkey://h")


def test_one_node_owns_every_key() -> None:
    topology = Standalone(ADDRESS)
    assert topology.node_for(b"emq:{a}:pending") is ADDRESS
    assert topology.node_for(None) is ADDRESS


@pytest.mark.parametrize("code", ["READONLY", "LOADING", "CLUSTERDOWN", "MASTERDOWN"])
def test_reconnects_when_node_is_unavailable(code: str) -> None:
    assert Standalone(ADDRESS).handle_error(ADDRESS, ErrorReply(f"{code} no"))


@pytest.mark.parametrize("code", ["MOVED", "ASK", "WRONGTYPE", "OOM", "EMQSTALE", "NOSCRIPT"])
def test_other_errors_keep_the_connection(code: str) -> None:
    assert not Standalone(ADDRESS).handle_error(ADDRESS, ErrorReply(f"{code} no"))
