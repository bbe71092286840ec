"""Find the primary of a service that is monitored by Sentinel."""

from dataclasses import replace

from echomq.connector.address import Address, Endpoint
from echomq.connector.topology.base import DynamicTopology
from echomq.errors import ConnectionFailedError
from echomq.protocol.call import ErrorReply, Reply


class Sentinel(DynamicTopology):
    """One primary, whose address the sentinels in the URL report."""

    # After a manual failover, the old primary accepts writes for several more seconds and then discards them. No error
    # reveals this, so the interval bounds the loss.
    refresh_interval_s = 0.5
    source_name = "sentinel"

    def __init__(self, endpoint: Endpoint, service: str) -> None:
        self.command = (b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", service.encode())
        self.sources = endpoint.seeds
        self._template = endpoint.template
        self._service = service

    def update(self, source: Address, reply: Reply) -> None:
        """Record the primary that a sentinel reports."""
        match reply:
            case [bytes(host), bytes(port)] if port.isdigit():
                primary = replace(self._template, host=host.decode(errors="replace"), port=int(port))
                if primary not in self.primaries:
                    self.primaries = (primary,)
            case None:
                raise ConnectionFailedError(
                    f"The sentinel at {source} does not monitor a service named {self._service!r}."
                    " Use a name that `SENTINEL MASTERS` lists."
                )
            case ErrorReply(code="NOPERM"):
                raise ConnectionFailedError(
                    f"The sentinel at {source} rejected the query ({reply.text})."
                    " Grant +sentinel|get-master-addr-by-name to its user."
                )
            case _:
                raise ConnectionFailedError(
                    f"{source} is not a sentinel. List the sentinels in the URL; their default port is 26379."
                )
