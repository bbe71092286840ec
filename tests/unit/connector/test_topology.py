"""Discovery and routing decisions, without servers."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import cycle, groupby
from typing import Any, NamedTuple

import pytest

from echomq._utils.errors import ClusterDownError, ConnectTimeoutError, SlotMigratingError
from echomq.connector.address import Address, parse_endpoint
from echomq.connector.commands import command_call
from echomq.connector.handshake import ServerInfo
from echomq.connector.topology.delivery import Delivery, Hop
from echomq.connector.topology.router import NotSentError, Router
from echomq.errors import ConnectionFailedError, DisconnectedError, OutcomeUnknownError
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import key_slot
from tests.support.errors import raises
from tests.support.fakes import FixedRandom

LOW, HIGH = b"b", b"a"  # Slots 3300 and 15495.
SLOTS = [[0, 8191, [b"low", 1], [b"replica", 3]], [8192, 16383, [b"high", 2]]]
REFUSED = DisconnectedError("refused")
SILENT = ConnectTimeoutError("silent")


class Report(NamedTuple):
    """What a source knows."""

    reply: Reply
    epoch: int

    def reply_to(self, command: tuple[bytes, ...]) -> Reply:
        epochs = {b"MASTER": [b"config-epoch", b"%d" % self.epoch], b"INFO": b"cluster_current_epoch:%d" % self.epoch}
        return epochs.get(command[-1] if len(command) < 3 else command[1], self.reply)


OLD, NEW = Report([b"old", b"1"], 4), Report([b"new", b"1"], 5)
BEFORE = {"a": OLD, "b": OLD, "c": OLD}
CUT_OFF = {"a": OLD, "b": NEW, "c": NEW}


class Scenario:
    """A router with a manual clock, and servers whose replies are looked up by host. An iterator is a load balancer."""

    def __init__(self, url: str) -> None:
        self.now = 0.0
        self.router = Router(parse_endpoint(url), rng=FixedRandom(0.0), clock=lambda: self.now)
        self._backend: Reply = None

    def discover(self, replies: Mapping[str, Reply], within_s: float = math.inf) -> list[tuple[str, float]]:
        """Run one discovery and return the hosts that were queried, with their timeouts."""
        queried = []
        with suppress(StopIteration):
            discovery = self.router.discover(5, self.now + within_s)
            query = next(discovery)
            while True:
                queried.append((query.node.host, query.timeout_s))
                reply = replies.get(query.node.host, REFUSED)
                if isinstance(reply, Iterator):
                    reply = self._backend = next(reply) if query.reconnects else self._backend
                if reply is SILENT:
                    self.now += query.timeout_s
                query = discovery.send(reply.reply_to(query.command) if isinstance(reply, Report) else reply)
        return queried

    def follow(self, replies: Mapping[str, Reply], seconds: float) -> list[str]:
        """Refresh whenever that is due, and return the successive owners of `LOW`."""
        hosts, until = [self.node(LOW).host], self.now + seconds
        while (due_at := self.now + max(self.router.seconds_until_refresh(), 0)) <= until:
            self.now = due_at
            self.discover(replies)
            hosts.append(self.node(LOW).host)
        return [host for host, _ in groupby(hosts)]

    def node(self, key: bytes | None = None) -> Address:
        node = self.router.node_for(key)
        assert node is not None
        return node

    def delivery(self, *keys: bytes) -> Delivery:
        return Delivery(self.router, [command_call(("GET", key), key) for key in keys], timeout_s=5, rng=FixedRandom(0))


@pytest.fixture
def cluster() -> Scenario:
    scenario = Scenario("cluster://seed")
    scenario.discover({"seed": SLOTS, "high": b"PONG", "low": b"PONG"})
    return scenario


@pytest.fixture
def sentinels() -> Scenario:
    scenario = Scenario("sentinel://a,b,c/main")
    scenario.discover(BEFORE)
    return scenario


class TestSentinel:
    def test_slow_sentinel_gets_the_full_timeout_after_the_others(self) -> None:
        scenario = Scenario("sentinel://slow,down/main")
        with pytest.raises(DisconnectedError):
            scenario.discover({"slow": ConnectTimeoutError("slow")})
        discovery = scenario.router.discover(5)
        assert next(discovery).timeout_s == 0.5
        assert discovery.send(ConnectTimeoutError("slow")).node.host == "down"
        retry = discovery.send(REFUSED)
        assert (retry.node.host, retry.timeout_s) == ("slow", 5)

    def test_sentinel_that_lacks_the_service_is_skipped(self) -> None:
        scenario = Scenario("sentinel://a,b/main")
        scenario.discover({"a": None, "b": [b"primary", b"1"]})
        assert scenario.node().host == "primary"

    def test_wrong_service_is_reported_although_a_sentinel_is_down(self) -> None:
        with raises(ConnectionFailedError, is_transient=False, is_fatal=False):
            Scenario("sentinel://a,b/main").discover({"b": None})

    def test_cut_off_sentinel_is_left_for_good_without_any_failure(self, sentinels: Scenario) -> None:
        assert sentinels.follow(CUT_OFF, 1) == ["old", "new"]
        assert sentinels.follow(CUT_OFF, 60) == ["new"]
        assert sentinels.follow(CUT_OFF | {"c": SILENT}, 60) == ["new"]

    @pytest.mark.parametrize("failed", ["b", "bc", "abc"])
    def test_sentinels_that_have_failed_before_are_queried_again(self, sentinels: Scenario, failed: str) -> None:
        sentinels.follow(BEFORE | dict.fromkeys(failed, SILENT), 60)
        assert sentinels.follow(CUT_OFF, 12) == ["old", "new"]

    @pytest.mark.parametrize("hosts", ["a,b,c", "b,a,c", "a,b", "b,a"])
    @pytest.mark.parametrize("is_new", [True, False])
    def test_first_call_of_a_new_or_idle_process_finds_the_new_primary(self, hosts: str, is_new: bool) -> None:
        scenario = Scenario(f"sentinel://{hosts}/main")
        if not is_new:
            scenario.discover(BEFORE)
            scenario.now += 10
        scenario.discover(CUT_OFF)
        assert scenario.node().host == "new"

    def test_routine_refresh_is_one_query_and_avoids_a_silent_sentinel(self, sentinels: Scenario) -> None:
        sentinels.follow(BEFORE | {"a": SILENT}, 2)
        for _ in range(100):
            sentinels.now += 0.5
            assert sentinels.discover(BEFORE) in ([("b", 0.5)], [("c", 0.5)])

    def test_sentinels_that_were_set_up_again_are_believed(self, sentinels: Scenario) -> None:
        assert sentinels.follow(dict.fromkeys("abc", NEW._replace(epoch=0)), 3) == ["old", "new"]

    @pytest.mark.parametrize("first", [OLD._replace(epoch=0), SILENT], ids=["cut off", "silent"])
    def test_one_refresh_finds_a_failover_after_the_epochs_were_reset(self, sentinels: Scenario, first: Reply) -> None:
        sentinels.follow(dict.fromkeys("abc", OLD._replace(epoch=0)), 10)
        replies = {"a": first, **dict.fromkeys("bc", NEW._replace(epoch=1))}
        sentinels.now += 5
        sentinels.discover(replies)
        assert sentinels.follow(replies, 60) == ["new"]

    def test_failover_after_a_reset_is_found_through_a_load_balancer(self) -> None:
        scenario = Scenario("sentinel://balancer/main")
        scenario.discover({"balancer": OLD})
        scenario.now += 10
        backends = cycle([OLD._replace(epoch=0), NEW._replace(epoch=1), NEW._replace(epoch=1)])
        assert scenario.follow({"balancer": backends}, 60) == ["old", "new"]

    def test_short_outage_of_the_majority_does_not_lead_back(self, sentinels: Scenario) -> None:
        sentinels.follow(CUT_OFF, 10)
        assert sentinels.follow({"a": OLD}, 4) == ["new"]

    @pytest.mark.parametrize("epoch", [0, OLD.epoch], ids=["restarted", "other address"])
    def test_one_dissenting_sentinel_changes_nothing(self, epoch: int) -> None:
        scenario, replies = Scenario("sentinel://a,b/main"), {"a": OLD, "b": NEW._replace(epoch=epoch)}
        scenario.discover(replies)
        assert scenario.follow(replies, 300) == ["old"]

    def test_only_sentinel_name_is_connected_to_again_and_the_higher_epoch_stays(self) -> None:
        scenario = Scenario("sentinel://balancer/main")
        scenario.discover({"balancer": NEW})
        assert not next(scenario.router.discover(5)).reconnects
        scenario.now += 2
        assert next(scenario.router.discover(5)).reconnects
        assert scenario.follow({"balancer": OLD}, 1) == ["new"]
        assert next(scenario.router.discover(5)).reconnects

    def test_missing_permission_for_the_epoch_is_an_error(self) -> None:
        discovery = Scenario("sentinel://a/main").router.discover(5)
        next(discovery)
        discovery.send(OLD.reply)
        with raises(ConnectionFailedError, is_transient=False):
            discovery.send(ErrorReply("NOPERM no"))

    def test_failure_brings_the_refresh_forward_within_the_rate_limit(self) -> None:
        scenario = Scenario("sentinel://a/main")
        scenario.discover({"a": [b"primary", b"1"]})
        assert scenario.router.seconds_until_refresh() == 0.5
        scenario.router.report_failure(scenario.node())
        assert scenario.router.seconds_until_refresh() == 0.1

    def test_replica_is_not_accepted_as_the_primary(self) -> None:
        scenario = Scenario("sentinel://a/main")
        scenario.discover({"a": [b"primary", b"1"]})
        with pytest.raises(DisconnectedError):
            scenario.router.check_handshake(scenario.node(), ServerInfo(resp=3, version=None, is_replica=True))


class TestSlotMap:
    @pytest.mark.parametrize(
        ("node", "host", "server_name"),
        [
            ([b"node.test", 1, b"id", {b"ip": b"10.0.0.1"}], "node.test", None),
            ([b"10.0.0.1", 1, b"id", {b"hostname": b"node.test"}], "10.0.0.1", "node.test"),
            ([b"10.0.0.1", 1, b"id", [b"hostname", b"node.test"]], "10.0.0.1", "node.test"),
            ([b"10.0.0.1", 1, b"id", {}], "10.0.0.1", "seed"),
            ([b"?", 1, b"id", {b"ip": b"10.0.0.1"}], "10.0.0.1", "seed"),
            ([None, 1], "seed", None),
            ([b"", 1], "seed", None),
        ],
    )
    def test_announced_address(self, node: list[Any], host: str, server_name: str | None) -> None:
        scenario = Scenario("clusters://app:pw@seed")
        scenario.discover({"seed": [[0, 16383, node]]})
        owner = scenario.node(LOW)
        assert (owner.host, owner.server_name, owner.password) == (host, server_name, "pw")

    @pytest.mark.parametrize("code", ["MOVED", "ASK"])
    def test_announced_hostname_replaces_the_name_assumed_after_a_redirect(self, code: str) -> None:
        scenario = Scenario("clusters://seed")
        scenario.discover({"seed": [[0, 16383, [b"seed", 6379]]]})
        delivery, redirect = scenario.delivery(LOW), ErrorReply(f"{code} {key_slot(LOW)} 10.0.0.1:1")
        (hop,) = delivery.record(delivery.start()[0], [redirect], remaining_s=5)
        assumed = hop.node or scenario.node(LOW)
        scenario.discover({"seed": [[0, 16383, [b"10.0.0.1", 1, b"id", {b"hostname": b"node.test"}]]]})
        assert (assumed.server_name, scenario.node(LOW).server_name) == ("seed", "node.test")
        assert not scenario.router.is_member(assumed), "its connection would keep failing verification"

    @pytest.mark.parametrize("reply", [[], [[0, 99_999, [b"h", 1]]], [[0, 1, b"h"]], b"OK", ErrorReply("LOADING x")])
    def test_unusable_reply_keeps_the_previous_map(self, cluster: Scenario, reply: Reply) -> None:
        cluster.discover({"low": reply})
        assert (cluster.node(LOW).host, cluster.node(HIGH).host) == ("low", "high")

    def test_replica_is_queried_when_the_primaries_and_seeds_are_gone(self, cluster: Scenario) -> None:
        old = cluster.node(LOW)
        cluster.discover({"replica": Report([[0, 16383, [b"replica", 3]]], 1)})
        assert cluster.node(LOW).host == "replica"
        assert not cluster.router.is_member(old)

    def test_cut_off_primary_does_not_get_its_slots_back(self, cluster: Scenario) -> None:
        promoted = Report([[0, 8191, [b"replica", 3]], SLOTS[1]], 1)
        replies = {"low": SLOTS, "seed": SLOTS, "high": promoted, "replica": promoted}
        assert cluster.follow(replies, 2) == ["low", "replica"]
        assert cluster.follow(replies | {"high": SILENT}, 60) == ["replica"]

    def test_failing_calls_lead_out_of_a_large_minority(self) -> None:
        slots = [[index * 1024, index * 1024 + 1023, [b"n%d" % index, 1]] for index in range(16)]
        promoted = Report([*slots[:3], [3072, 4095, [b"replica", 1]], *slots[4:]], 1)
        replies = {f"n{index}": slots if index < 7 else promoted for index in range(16)}
        scenario = Scenario("cluster://n0:1")
        scenario.discover(replies)
        old = scenario.node(LOW)
        for _ in range(8):
            scenario.router.handle_error(old, ErrorReply("CLUSTERDOWN down"))
            scenario.now += 1
            scenario.discover(replies)
        assert (old.host, scenario.node(LOW).host) == ("n3", "replica")

    def test_short_refreshes_reach_the_seed_when_every_known_node_is_silent(self, cluster: Scenario) -> None:
        silent = dict.fromkeys(["low", "high", "replica", "seed"], SILENT)
        for _ in range(4):
            assert len(cluster.discover(silent, within_s=1)) == 2
        for _ in range(2):
            cluster.discover(silent | {"seed": [[0, 16383, [b"new", 4]]]}, within_s=1)
        assert cluster.node(LOW).host == "new"

    @pytest.mark.parametrize("epoch", [0, 1], ids=["set up again", "restarted"])
    def test_seed_is_believed_when_every_node_has_a_new_address(self, cluster: Scenario, epoch: int) -> None:
        nodes = ["low", "high", "replica"]
        cluster.follow(dict.fromkeys(nodes, Report([[0, 8191, [b"replica", 3], [b"low", 1]], SLOTS[1]], 1)), 10)
        moved = dict.fromkeys(["seed", "new"], Report([[0, 16383, [b"new", 4]]], epoch))
        cluster.now += 5
        cluster.discover({**dict.fromkeys(nodes, SILENT), **moved})
        assert cluster.node(LOW).host == "new"

    def test_silent_nodes_take_turns_at_the_full_timeout(self, cluster: Scenario) -> None:
        silent = dict.fromkeys(["low", "high", "replica"], SILENT)
        waits = [[host for host, timeout_s in cluster.discover(silent) if timeout_s == 5] for _ in silent]
        assert sorted(waits) == [["high"], ["low"], ["replica"]]

    def test_commands_without_a_key_avoid_a_failed_node(self, cluster: Scenario) -> None:
        failed = cluster.node()
        cluster.router.report_failure(failed)
        assert cluster.node() != failed


class TestDelivery:
    def test_only_the_redirected_call_is_resent(self, cluster: Scenario) -> None:
        delivery = cluster.delivery(LOW, b"f")
        (hop,) = delivery.start()
        (wait,) = delivery.record(hop, [ErrorReply(f"MOVED {key_slot(LOW)} ::1:7"), b"done"], remaining_s=5)
        (retry,) = delivery.split(wait)
        assert (wait.delay_s, retry.indexes, retry.node) == (0, [0], Address(host="::1", port=7))
        assert delivery.record(retry, [b"later"], remaining_s=5) == []
        assert delivery.finish() == [b"later", b"done"]

    def test_ask_is_followed_once_and_leaves_the_map_alone(self, cluster: Scenario) -> None:
        delivery, ask = cluster.delivery(LOW), ErrorReply(f"ASK {key_slot(LOW)} :7")
        (hop,) = delivery.record(delivery.start()[0], [ask], remaining_s=5)
        assert (hop.node, hop.asking, cluster.node(LOW).port) == (Address(host="low", port=7), True, 1)
        assert cluster.router.is_member(Address(host="low", port=7))
        (wait,) = delivery.record(hop, [ask], remaining_s=5)
        assert (wait.node, wait.delay_s > 0) == (None, True)

    @pytest.mark.parametrize(
        ("reply", "error"),
        [
            ("TRYAGAIN later", SlotMigratingError),
            ("MOVED 1 ?:1", SlotMigratingError),
            ("CLUSTERDOWN down", ClusterDownError),
            ("READONLY replica", DisconnectedError),
        ],
    )
    def test_rejected_call_is_retried_until_little_time_is_left(
        self, cluster: Scenario, reply: str, error: type[Exception]
    ) -> None:
        delivery = cluster.delivery(LOW)
        (hop,) = delivery.start()
        assert delivery.record(hop, [ErrorReply(reply)], remaining_s=2)
        assert not delivery.record(hop, [ErrorReply(reply)], remaining_s=0.9)
        with pytest.raises(error):
            delivery.finish()

    @pytest.mark.parametrize(
        "result",
        [OutcomeUnknownError("GET", idempotent=True, reason="reset"), ErrorReply("OOM no"), ErrorReply("ERR x")],
    )
    def test_call_that_may_have_run_is_never_resent(self, cluster: Scenario, result: Reply) -> None:
        delivery = cluster.delivery(LOW)
        assert delivery.record(delivery.start()[0], [result], remaining_s=5) == []
        assert delivery.finish() == [result]

    def test_failed_node_does_not_hide_the_replies_of_another(self, cluster: Scenario) -> None:
        delivery = cluster.delivery(LOW, HIGH)
        low, high = delivery.start()
        delivery.fail(low, REFUSED, remaining_s=0)
        delivery.record(high, [b"done"], remaining_s=0)
        assert delivery.finish() == [REFUSED, b"done"]

    def test_standalone_server_only_gets_unsent_calls_again(self) -> None:
        scenario = Scenario("valkey://server")
        delivery, hop = scenario.delivery(LOW), Hop(scenario.node(), [0])
        assert delivery.fail(hop, NotSentError("stale"), remaining_s=5)
        assert not delivery.record(hop, [ErrorReply("READONLY replica")], remaining_s=5)
        assert scenario.router.handle_error(scenario.node(), ErrorReply("READONLY replica"))
        assert not scenario.router.handle_error(scenario.node(), ErrorReply("OOM no"))
