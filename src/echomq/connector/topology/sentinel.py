"""Find the primary of a service that is monitored by Sentinel, and count its replicas.

`Router` uses this topology for a `valkey+sentinel://` URL. It asks the sentinels for the primary's address twice per
second. This file supplies the commands and parses the replies, without I/O. A *source* is the sentinel that replied.

A write that waits for the replicas must be confirmed by every replica that is not down. Unless the user has set
that number, each refresh also runs a *survey*, which asks the sentinels which replicas exist and which are down.
"""

from collections import Counter
from collections.abc import Collection, Generator, Sequence
from dataclasses import replace
from typing import NamedTuple

from echomq.connector.address import Address, Endpoint
from echomq.connector.replicas import RecentReplicas
from echomq.connector.topology.base import DynamicTopology, as_map
from echomq.errors import ConnectionFailedError, DurabilityError
from echomq.protocol.call import ErrorReply, Reply


class _Survey(NamedTuple):
    """The replicas of a primary, by `host:port`."""

    primary: Address
    listed: Collection[bytes]
    declared_down: set[bytes]


class Sentinel(DynamicTopology):
    """One primary, whose address the sentinels in the URL report.

    Attributes:
        replicas_command: The command that `survey_replicas` needs the replies to.
    """

    # After a manual failover, the old primary accepts writes for several more seconds and then discards them. No error
    # reveals this, so the interval bounds the loss.
    refresh_interval_s = 0.5
    source_name = "sentinel"
    has_replicas = True

    def __init__(self, endpoint: Endpoint, service: str) -> None:
        self.command = (b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", service.encode())
        self.epoch_command = (b"SENTINEL", b"MASTER", service.encode())
        self.replicas_command = (b"SENTINEL", b"REPLICAS", service.encode())
        self.sources = self.voters = endpoint.seeds
        self.majority = len(endpoint.seeds) // 2 + 1
        self._template = endpoint.template
        self._service = service
        self._survey: _Survey | None = None
        self._rejection: str | None = None

    def update(self, source: Address, reply: Reply) -> None:
        """Record the primary that a sentinel reports."""
        if (primary := self.parse_owners(source, reply)) not in self.primaries:
            self.primaries = (primary,)

    def parse_epoch(self, source: Address, reply: Reply) -> int:
        """Return the epoch of the last failover that a sentinel knows of."""
        match as_map(reply):
            case {b"config-epoch": bytes(epoch)} if epoch.isdigit():
                return int(epoch)
            case ErrorReply(code="NOPERM"):
                raise _permission_error(source, reply)
            case _:
                return 0

    def parse_owners(self, source: Address, reply: Reply) -> Address:
        """Return the primary that a sentinel reports."""
        match reply:
            case [bytes(host), bytes(port)] if port.isdigit():
                return replace(self._template, host=host.decode(errors="replace"), port=int(port))
            case None:
                raise ConnectionFailedError(
                    f"The sentinel at {source} does not monitor a service named {self._service!r}."
                    " Use a name that `SENTINEL MASTERS` lists."
                )
            case ErrorReply(code="NOPERM"):
                raise _permission_error(source, reply)
            case _:
                raise ConnectionFailedError(
                    f"{source} is not a sentinel. List the sentinels in the URL; their default port is 26379."
                )

    def count_replicas(self, primary: Address, recent: RecentReplicas) -> int:
        """Count the replicas of the last survey.

        A replica that the primary still hears from counts even if the sentinels have declared it down. `WAIT` counts
        that replica's confirmation, which could otherwise hide that the replica which the sentinels promote lacks the
        write.

        A replica that the primary reports as copying the data does not count. The sentinels can take ten seconds to
        notice that a replica is copying again.
        """
        super().count_replicas(primary, recent)
        if (survey := self._survey) is not None and survey.primary == primary:
            left_out = (survey.declared_down - recent.connected) | recent.copying
            return sum(name not in left_out for name in survey.listed)
        reason = self._rejection or "the sentinels have not listed its replicas yet"
        raise DurabilityError("replicated", str(primary), reason, is_transient=self._rejection is None)

    def find_degraded(self) -> Sequence[Address]:
        """Return the primary if the last survey has declared one of its replicas down."""
        survey = self._survey
        return (
            self.primaries if survey is not None and survey.primary in self.primaries and survey.declared_down else ()
        )

    def read_failover(self, reply: Reply) -> bool | None:
        """Return whether a reply to `epoch_command` comes from a sentinel that is replacing the primary.

        Only the sentinel that leads a failover knows of it before the promotion. Returns None if the sentinel monitors
        another address.
        """
        primary = self.primaries[0]
        match as_map(reply):
            case {b"ip": bytes(host), b"port": bytes(port), b"flags": bytes(flags)}:
                is_ours = (b"%b:%b" % (host, port)).decode(errors="replace") == f"{primary.host}:{primary.port}"
                return b"failover_in_progress" in flags if is_ours else None
            case _:
                return False

    def survey_replicas(self, source: Address, others: Sequence[Address]) -> Generator[Address, Reply]:
        """Yield the sentinels to send `replicas_command` to, and receive their replies or errors.

        A sentinel that is cut off together with the old primary sees the promoted replica as down. A replica is
        therefore only declared down once half of the sentinels say so. `source` is asked first. The `others` are only
        asked while some replica that `source` reports as down has too few votes.
        """
        primary, last = self.primaries[0], self._survey
        reply = yield source
        self._rejection = _describe_rejection(source, reply)
        if (replicas := _parse_replicas(reply, primary)) is None:
            return
        down = {name for name, is_up in replicas.items() if not is_up}
        # A replica that an earlier survey declared down, and that is still down, needs no new vote.
        declared_down = down & last.declared_down if last is not None and last.primary == primary else set()
        votes, quorum = Counter(down - declared_down), len(self.sources) / 2
        for other in others:
            if all(count >= quorum for count in votes.values()):
                break
            if (view := _parse_replicas((yield other), primary)) is not None:
                # A sentinel that does not list the replica also votes for "down". If it started after the replica died,
                # it has never heard of that replica.
                votes.update([name for name in votes if not view.get(name)])
        declared_down.update(name for name, count in votes.items() if count >= quorum)
        self._survey = _Survey(primary, replicas, declared_down)


def _parse_replicas(reply: Reply, primary: Address) -> dict[bytes, bool] | None:
    """Return whether each replica is up, by name, or None if the reply is an error or is about another primary.

    A replica that is still copying the data, and an old primary that has not rejoined, have no working link. They count
    as down, because they can confirm nothing. A promoted replica keeps the link status that it had before.
    """
    if not isinstance(reply, list):
        return None
    replicas: dict[bytes, bool] = {}
    for entry in reply:
        match as_map(entry):
            case {b"ip": bytes(host), b"port": bytes(port), b"flags": bytes(flags), b"master-link-status": link}:
                name = b"%b:%b" % (host, port)
            case _:
                return None
        if name.decode(errors="replace") != f"{primary.host}:{primary.port}":
            replicas[name] = link == b"ok" and b"s_down" not in flags
        # A sentinel that lists our primary as a replica believes in another primary. The exception is the leader of a
        # failover, which lists the new primary as a "promoted" replica until the failover ends.
        elif b"promoted" not in flags:
            return None
    return replicas


def _permission_error(source: Address, reply: Reply) -> ConnectionFailedError:
    return ConnectionFailedError(
        f"The sentinel at {source} rejected the query ({reply})."
        " Grant +sentinel|get-master-addr-by-name and +sentinel|master to its user."
    )


def _describe_rejection(source: Address, reply: Reply) -> str | None:
    if not isinstance(reply, ErrorReply):
        return None
    return (
        f"the sentinel at {source} does not list its replicas ({reply.text})."
        " Grant +sentinel|replicas to the sentinels' user, or state their number with `Durability(replicas=...)`"
    )
