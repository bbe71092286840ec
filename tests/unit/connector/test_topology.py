"""The route of a single node."""

import pytest

from echomq.connector.address import parse_address
from echomq.connector.topology.base import Standalone
from echomq.protocol.call import ErrorReply

ADDRESS = parse_address("valkey://h")


def test_one_node_answers_for_every_key() -> None:
    route = Standalone(ADDRESS)
    assert route.node_for(b"emq:{a}:pending") is ADDRESS
    assert route.node_for(None) is ADDRESS


@pytest.mark.parametrize("word", ["READONLY", "LOADING", "CLUSTERDOWN", "MASTERDOWN"])
def test_a_node_that_cannot_serve_is_looked_for_again(word: str) -> None:
    assert Standalone(ADDRESS).handle_error(ADDRESS, ErrorReply(f"{word} no"))


@pytest.mark.parametrize("word", ["MOVED", "ASK", "WRONGTYPE", "OOM", "EMQSTALE", "NOSCRIPT"])
def test_another_error_leaves_the_link_alone(word: str) -> None:
    assert not Standalone(ADDRESS).handle_error(ADDRESS, ErrorReply(f"{word} no"))
