"""How many replicas a write waits for, given what the primary and the sentinels report."""

from collections.abc import Mapping
from contextlib import suppress

import pytest

from echomq import ConnectionOptions, Durability
from echomq._utils.clock import SYSTEM_RANDOM
from echomq.connector.address import parse_endpoint
from echomq.connector.durability import Confirmer, durable_options
from echomq.connector.replicas import RecentReplicas
from echomq.connector.topology.router import Router
from echomq.errors import DisconnectedError, DurabilityError
from echomq.protocol.call import ErrorReply, Reply

UNREACHABLE = DisconnectedError("refused")
BLOCKED = ErrorReply("ERR unknown command")


def info(*lags: int) -> bytes:
    lines = [b"slave0:ip=10.0.0.1,port=6379,state=online,offset=7,lag=%d,type=replica" % lag for lag in lags]
    return b"\r\n".join([b"role:master", *lines, b"slave9:ip=10.0.0.9,port=6379,state=wait_bgsave,offset=0,lag=0"])


READY, LOADING = "online,offset=7,lag=0", "online,offset=0,lag=0"


def report(offset: int = 7, **states: str) -> bytes:
    """Return the reply to INFO of a primary with that offset, given the state of the replica on each host."""
    lines = [f"slave0:ip={host},port=1,state={state}" for host, state in states.items()]
    return "\r\n".join([*lines, f"master_repl_offset:{offset}"]).encode()


def recent(reply: bytes = b"") -> RecentReplicas:
    replicas = RecentReplicas(lambda: 0)
    replicas.update(reply)
    return replicas


X_LOADING, BOTH_READY = report(x=LOADING, y=READY), report(x=READY, y=READY)


def test_offset_of_zero_only_means_loading_once_the_primary_has_sent_a_write() -> None:
    assert [recent(report(offset, x=LOADING)).count() for offset in (0, 7)] == [1, 0]


def test_replica_counts_until_the_primary_has_not_heard_from_it_for_a_while() -> None:
    now = 0
    replicas = RecentReplicas(lambda: now)
    counts = []
    for now, lags in [(0, (0, 0)), (4, (0,)), (5, (0,)), (6, (1, 0)), (9, (4, 0)), (10, (5, 0))]:  # noqa: B007
        replicas.update(info(*lags))
        counts.append(replicas.count())
    assert counts == [2, 2, 1, 2, 2, 1]


def replica(host: str, flags: str = "slave", link: str = "ok") -> dict[bytes, bytes]:
    return {b"ip": host.encode(), b"port": b"1", b"flags": flags.encode(), b"master-link-status": link.encode()}


HEALTHY = [replica("x"), replica("y")]
X_DOWN = [replica("x", "s_down,slave,disconnected"), replica("y")]


class Sentinels:
    """A router for the sentinels a, b and c."""

    def __init__(self) -> None:
        endpoint = parse_endpoint("sentinel://a,b,c/main")
        self.router = Router(endpoint, rng=SYSTEM_RANDOM)
        self.router.require_replicas()
        self.asked = ""
        self.others: dict[tuple[str, bytes], Reply] = {}  # The replies to other queries, by host and subcommand.

    def count(self, views: Mapping[str, Reply], primary: bytes = b"p", reported: bytes = b"") -> int:
        """Refresh the router, with each sentinel's list of replicas."""
        self.asked = ""
        discovery = self.router.discover(5)
        with suppress(StopIteration):
            query = next(discovery)
            while query.command[1] != b"REPLICAS":  # Only a names the primary, so the survey starts there.
                query = discovery.send([primary, b"1"] if query.node.host == "a" else UNREACHABLE)
            while query.command[1] == b"REPLICAS":
                self.asked += query.node.host
                query = discovery.send(views.get(query.node.host, UNREACHABLE))
            while True:
                query = discovery.send(self.others.get((query.node.host, query.command[1]), UNREACHABLE))
        return self.router.count_replicas(self.router.topology.primaries[0], recent(reported))


@pytest.mark.parametrize(
    ("views", "count", "asked"),
    [
        ({"a": HEALTHY}, 2, "a"),
        ({"a": X_DOWN, "b": X_DOWN}, 1, "ab"),
        ({"a": X_DOWN, "c": X_DOWN}, 1, "abc"),
        ({"a": X_DOWN, "b": [replica("y")]}, 1, "ab"),
        ({"a": [replica("x", link="err"), replica("y")], "b": X_DOWN}, 1, "ab"),
        ({"a": [replica("p", "slave,promoted"), replica("y")]}, 1, "a"),
        ({"a": X_DOWN}, 2, "abc"),
        ({"a": X_DOWN, "b": HEALTHY, "c": HEALTHY}, 2, "abc"),
        ({"a": X_DOWN, "b": [replica("p", link="err"), replica("y")]}, 2, "abc"),
    ],
    ids=["healthy", "down", "sentinel down", "never seen", "copying", "leader", "cut off", "outvoted", "promoted"],
)
def test_replica_counts_until_half_of_the_sentinels_give_it_up(views: dict[str, Reply], count: int, asked: str) -> None:
    sentinels = Sentinels()
    assert (sentinels.count(views), sentinels.asked) == (count, asked)


def test_other_sentinels_are_asked_once_for_each_outage_and_primary() -> None:
    sentinels = Sentinels()
    assert sentinels.count({"a": X_DOWN, "b": X_DOWN}) == 1
    assert (sentinels.count({"a": X_DOWN}), sentinels.asked) == (1, "a")
    assert sentinels.count({"a": HEALTHY}) == 2
    assert sentinels.count({"a": X_DOWN}) == 2
    assert sentinels.count({"a": X_DOWN, "b": X_DOWN}) == 1
    assert sentinels.count({"a": X_DOWN}, primary=b"q") == 2


@pytest.mark.parametrize(("lag", "count"), [(0, 2), (5, 1)])
def test_replica_that_only_the_sentinels_cannot_reach_still_counts(lag: int, count: int) -> None:
    reported = report(x=f"online,offset=7,lag={lag}")
    assert Sentinels().count({"a": X_DOWN, "b": X_DOWN}, reported=reported) == count


@pytest.mark.parametrize(
    ("reported", "count"),
    [
        pytest.param(X_LOADING, 1, id="loading"),
        pytest.param(report(x="wait_bgsave,offset=0,lag=0", y=READY), 1, id="receiving"),
        pytest.param(report(x="online,offset=0,lag=5", y=READY), 2, id="silent, so perhaps promoted"),
        pytest.param(report(z=LOADING, y=READY), 2, id="promoted while another loads"),
        pytest.param(report(x=READY) + X_LOADING, 2, id="ready on a second connection"),
    ],
)
def test_listed_replica_is_left_out_while_the_primary_sees_it_copying(reported: bytes, count: int) -> None:
    assert Sentinels().count({"a": HEALTHY}, reported=reported) == count


def test_replica_that_has_come_back_counts_before_the_sentinels_say_so() -> None:
    sentinels, views = Sentinels(), {"a": X_DOWN, "b": X_DOWN}
    counts = []
    for reply in (report(y=READY), X_LOADING, BOTH_READY, report(y=READY)):
        sentinels.others["p", b"replication"] = reply
        counts.append(sentinels.count(views))
    assert counts == [1, 1, 2, 2]


def test_nothing_is_confirmed_while_a_sentinel_may_be_promoting_a_replica_that_was_down() -> None:
    sentinels, views = Sentinels(), {"a": X_DOWN, "b": X_DOWN}
    sentinels.others["c", b"MASTER"] = {b"ip": b"p", b"port": b"1", b"flags": b"master,failover_in_progress"}
    with pytest.raises(DurabilityError) as caught:
        sentinels.count(views)
    assert caught.value.is_transient

    sentinels.others["c", b"MASTER"] = {b"ip": b"p", b"port": b"1", b"flags": b"master"}
    assert sentinels.count(views) == 1


class ClusterNodes:
    """A router for three primaries, of which p had the replicas x and y. It is cut off from the others."""

    def __init__(self) -> None:
        self.router = Router(parse_endpoint("valkey+cluster://p:1"), rng=SYSTEM_RANDOM, clock=lambda: 0)
        self.router.require_replicas()
        self.refresh("pxy", "pxy", BOTH_READY)
        self.old = self.router.topology.primaries[0]

    def refresh(self, own_view: str, other_view: str, reported: bytes) -> None:
        """Refresh the router. A view has the first primary and its replicas."""
        discovery = self.router.discover(5)
        with suppress(StopIteration):
            query = next(discovery)
            while True:
                view = own_view if query.node.host == "p" else other_view
                shards = zip((0, 1, 2), (0, 1, 16383), (view, "qab", "rcd"), strict=True)
                replies: dict[bytes, Reply] = {
                    b"SLOTS": [[first, last, *([host.encode(), 1] for host in hosts)] for first, last, hosts in shards],
                    b"INFO": b"cluster_current_epoch:%d" % (view[0] != "p"),
                    b"replication": reported,
                }
                query = discovery.send(replies.get(query.command[-1], b"PONG"))


def test_cluster_replica_that_has_come_back_counts_before_the_slot_map_has_it() -> None:
    nodes, counts = ClusterNodes(), []
    for reply in (report(y=READY), BOTH_READY, report(y=READY)):
        nodes.refresh("py", "py", reply)
        counts.append(nodes.router.count_replicas(nodes.old, recent()))
    assert counts == [1, 2, 2]


def test_one_refresh_finds_the_promotion_of_a_cluster_replica_that_was_down() -> None:
    for turn in range(3):
        nodes = ClusterNodes()
        nodes.router._sources.start_at(turn)
        nodes.refresh("py", "py", report(y=READY))
        nodes.refresh("py", "x", report(y=READY))
        assert not nodes.router.is_member(nodes.old)


def test_nothing_is_confirmed_without_a_list_for_the_current_primary() -> None:
    sentinels = Sentinels()
    assert sentinels.count({"a": HEALTHY}) == sentinels.count({}) == 2
    [old] = sentinels.router.topology.primaries
    for views in ({}, {"a": HEALTHY}):  # The second list is from before the failover.
        with pytest.raises(DurabilityError) as caught:
            sentinels.count(views, primary=b"x")
        assert caught.value.is_transient
    with pytest.raises(DurabilityError):
        sentinels.router.topology.count_replicas(old, recent())


def new_confirmer(*, needs_replica: bool = True, replicas: int | None = None) -> Confirmer:
    endpoint = parse_endpoint("valkey://p")
    durability = Durability("replicated", replicas=replicas)
    options = durable_options(ConnectionOptions(), durability, needs_replica=needs_replica)
    return Confirmer(options, endpoint.seeds[0], Router(endpoint, rng=SYSTEM_RANDOM))


def confirm(confirmer: Confirmer, *round_trips: list[Reply]) -> tuple[list[object], bool]:
    """Reply to a confirmer. Return the number that each `WAIT` asked for, and whether the writes are confirmed."""
    steps, asked = confirmer.confirm([]), []
    commands = next(steps)
    for replies in round_trips:
        assert len(commands) == len(replies)
        asked.append(commands[0].args[1])
        try:
            commands = steps.send(replies)
        except StopIteration as stop:
            return list(asked), stop.value.problem is None
    raise AssertionError("the confirmer sent more commands")


def test_wait_is_repeated_for_a_replica_that_has_joined() -> None:
    confirmer = new_confirmer()
    assert confirm(confirmer, [1, info(0)]) == ([1], True)
    assert confirm(confirmer, [1, info(0, 0)], [2, info(0, 0)]) == ([1, 2], True)
    assert confirm(confirmer, [2, info(0, 0)]) == ([2], True)
    assert confirm(confirmer, [2, UNREACHABLE]) == ([2], False)


def test_wait_is_repeated_a_limited_number_of_times_while_only_some_replicas_respond() -> None:
    confirmer = new_confirmer()
    assert confirm(confirmer, [2, info(0, 0)]) == ([1], True)
    assert confirm(confirmer, [1, info(0, 0)], [2, info(0, 0)]) == ([2, 2], True)
    assert confirm(confirmer, *[[1, info(0, 0)]] * 5) == ([2] * 5, False)
    assert confirm(confirmer, [0, info(0, 0)]) == ([2], False)


def test_loading_replica_is_probed_once_for_each_load() -> None:
    confirmer = new_confirmer()
    for _ in range(2):
        assert confirm(confirmer, [1, X_LOADING], [1, X_LOADING]) == ([1, 2], True)
        assert confirm(confirmer, [1, X_LOADING]) == ([1], True)
        assert confirm(confirmer, [1, report(y=READY)]) == ([1], True)


def test_check_before_the_first_write_does_not_use_up_the_probe() -> None:
    confirmer = new_confirmer()
    steps = confirmer.check()
    next(steps)
    with pytest.raises(StopIteration):
        steps.send([2, X_LOADING])
    assert confirm(confirmer, [1, X_LOADING], [2, BOTH_READY]) == ([1, 2], True)


def test_replica_that_answers_the_probe_with_an_earlier_write_is_waited_for() -> None:
    assert confirm(new_confirmer(), [1, X_LOADING], [1, BOTH_READY], [2, BOTH_READY]) == ([1, 2, 2], True)


def test_replica_that_has_just_loaded_does_not_stand_in_for_another() -> None:
    confirmer = new_confirmer()
    assert confirm(confirmer, [1, X_LOADING], [1, X_LOADING]) == ([1, 2], True)
    assert confirm(confirmer, *[[1, BOTH_READY]] * 6) == ([1, 2, 2, 2, 2, 2], False)


def test_replica_that_reconnects_keeps_counting() -> None:
    confirmer = new_confirmer()
    assert confirm(confirmer, [2, BOTH_READY]) == ([1], True)
    assert not confirm(confirmer, *[[1, X_LOADING]] * 6)[1]


@pytest.mark.parametrize("needs_replica", [True, False])
def test_nothing_is_confirmed_while_the_only_replica_loads(needs_replica: bool) -> None:
    assert not confirm(new_confirmer(needs_replica=needs_replica), *[[0, report(x=LOADING)]] * 3)[1]


def test_listed_replica_that_is_copying_is_only_waited_for_once_info_is_blocked() -> None:
    sentinels = Sentinels()
    sentinels.count({"a": HEALTHY})
    options = durable_options(ConnectionOptions(), Durability("replicated"))
    confirmer = Confirmer(options, sentinels.router.topology.primaries[0], sentinels.router)
    assert confirm(confirmer, [1, report(x="send_bulk,offset=0,lag=0", y=READY)]) == ([1], True)
    assert confirm(confirmer, [1, BLOCKED], [2]) == ([1, 2], True)


def test_blocked_info_is_not_sent_again() -> None:
    confirmer = new_confirmer()
    assert confirm(confirmer, [1, BLOCKED]) == confirm(confirmer, [1]) == ([1], True)


def test_stated_number_is_exact() -> None:
    confirmer = new_confirmer(replicas=2)
    assert [confirm(confirmer, [count]) for count in (1, 2)] == [([2], False), ([2], True)]


def test_optional_replicas_are_waited_for_if_they_exist() -> None:
    confirmer = new_confirmer(needs_replica=False)
    assert confirm(confirmer, [0, info()]) == confirm(confirmer, [BLOCKED, info()]) == ([0], True)
    assert confirm(confirmer, [0, info(0)], [0, info(0)]) == ([0, 1], False)
