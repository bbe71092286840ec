"""The network scenarios. Each starts all kinds of work, injects one fault, and waits for the work to resume."""

import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from echomq import ConnectionOptions
from tests.chaos.network.checker import FIRST_CALLS, PERIODS_S, PROMISE_S, WAITERS, Fault, NetworkReport, Outcome, check
from tests.chaos.network.hosts import BLACK_HOLE, Host, Network
from tests.chaos.network.observer import DIRECTORY_VARIABLE, UNSERVED, WORK, Observer
from tests.chaos.network.servers import Servers
from tests.chaos.outbox import Outbox
from tests.support.subprocesses import environ_without_settings
from tests.support.topologies import ClusterDeployment, Deployment

_START_TIMEOUT_S = 180
_VERDICT_TIMEOUT_S = PROMISE_S + 15
"""A renewal that is just in time is only known to continue once the next one has followed."""
_CELERY_APP = f"{__package__}.celery_app"
_COMMANDS = {
    "worker": ("echomq", "worker", f"{__package__}.worker_app:app"),
    **{role: (f"{__package__}.web", role) for role in ("producer", "reader", "idle")},
    **{f"celery-{name}": ("celery", "-A", _CELERY_APP, name, "--loglevel=INFO") for name in ("worker", "beat")},
    "celery-web": (_CELERY_APP,),
}


@dataclass(frozen=True)
class Scenario:
    """A deployment and its fault.

    Attributes:
        start: Starts the servers.
        fault: Is called once all work is under way.
        durability: The level of every client.
        prepare: Changes the network before the clients start.
        first_calls_after_s: When the idle applications make their calls, counted from the announcement.
    """

    start: Callable[[Servers], Deployment]
    fault: Callable[["Run"], Fault]
    durability: str = "replicated"
    prepare: Callable[[Network], None] = lambda network: None
    first_calls_after_s: float = PROMISE_S


class Run:
    """The hosts, servers and clients of one run."""

    def __init__(self, stack: ExitStack, scenario: Scenario, directory: Path, module: str | None) -> None:
        self._scenario = scenario
        self._processes = stack.enter_context(ExitStack())  # Closed after the hosts, whose end kills the processes.
        self._clients: dict[str, subprocess.Popen[bytes]] = {}
        self._network = Network(stack, directory)
        self._servers = Servers(self._processes, self._network, directory, module)
        self._deployment = scenario.start(self._servers)
        self._observer = Observer(directory)
        self._observer.set_primary(self._deployment.servers[0].unix_path)
        self._works = [*PERIODS_S, *WAITERS, *FIRST_CALLS]
        if isinstance(self._deployment, ClusterDeployment):
            self._works.remove("celery results")  # Celery has no result backend for a cluster.
        scenario.prepare(self._network)

    def start_clients(self, source: Path | None) -> None:
        directory = self._observer.directory
        Outbox(directory)
        environment = environ_without_settings() | {
            DIRECTORY_VARIABLE: str(directory),
            "ECHOMQ_URL": self._deployment.url,
            "ECHOMQ_DURABILITY": self._scenario.durability,
            "RESOLV_MULTI": "on",  # Return all addresses that the hosts file has for a name.
            **({"PYTHONPATH": str(source.absolute())} if source else {}),
        }
        for name, arguments in _COMMANDS.items():
            command = [*self._network.clients.prefix, sys.executable, "-m", *arguments]
            with (directory / f"{name}.log").open("w") as log:
                process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self._clients[name] = self._processes.enter_context(process)

    def wait_for_work(self) -> dict[str, str]:
        """Wait until all repeated work has succeeded once. Return the violations if it does not."""
        deadline = time.time() + _START_TIMEOUT_S
        while True:
            working = {e.work for e in self._observer.history.read() if isinstance(e, Outcome) and not e.error}
            missing = [work for work in self._works if work in PERIODS_S and work not in working]
            missing += [] if self._observer.idle_marker.exists() else ["the idle process"]
            if not missing:
                return {}
            if (exits := self._find_exits()) or time.time() > deadline:
                return exits or {"never started": ", ".join(missing)}
            time.sleep(0.2)

    def vanish(self) -> Fault:
        return self._cut_off([*self._network.servers[1:], self._network.clients])

    def partition(self) -> Fault:
        return self._cut_off(self._network.servers[1:])

    def fail_over(self) -> Fault:
        at = time.time()
        new = self._deployment.wait_for_promotion(self._deployment.servers[0])
        new.call("HSET", UNSERVED.metrics_completed, "count", 1)
        self._observer.set_primary(new.unix_path)
        return Fault(at, announced_at=time.time())

    def restart_firewall(self) -> Fault:
        """Choose the worst moment: an idle async application has just had the reply to one of its periodic pings."""
        interval_s = ConnectionOptions().ping_interval_s
        idle_s = time.time() - self._observer.idle_marker.stat().st_mtime
        time.sleep(interval_s - idle_s % interval_s + 1)
        self._network.forget_connections()
        return self.keep_running()

    def keep_running(self) -> Fault:
        now = time.time()
        return Fault(now, announced_at=now)

    def wait_for_verdict(self, fault: Fault) -> NetworkReport:
        observer = self._observer
        observer.history.append(fault)
        observer.ask_primary("ZADD", WORK.schedule, "XX", int(time.time() * 1000), *observer.job_ids("awaited"))
        while True:
            elapsed_s = time.time() - fault.announced_at
            if elapsed_s >= self._scenario.first_calls_after_s:
                observer.idle_marker.unlink(missing_ok=True)
            report = check(observer.history.read(), self._works, fault, time.time())
            if elapsed_s > _VERDICT_TIMEOUT_S or all(gap.resumed_s is not None for gap in report.gaps.values()):
                break
            time.sleep(0.5)
        report.violations.update(self._find_exits())
        if self._scenario.durability == "replicated":
            report.violations.update(self._find_losses())
        return report

    def _cut_off(self, others: list[Host]) -> Fault:
        host = self._network.servers[0]
        self._network.cut(host, others)
        for node in self._servers.nodes:
            node.is_cut_off = node.host == host.address
        return self.fail_over()

    def _find_exits(self) -> dict[str, str]:
        exited = [name for name, process in self._clients.items() if process.poll() is not None]
        logs = {name: (self._observer.directory / f"{name}.log").read_text() for name in exited}
        return {f"{name} exited": log.strip().rpartition("\n")[2] for name, log in logs.items()}

    def _find_losses(self) -> dict[str, str]:
        job_ids, ask = self._observer.job_ids, self._observer.ask_primary
        errors = [event.error for event in self._observer.history.read() if isinstance(event, Outcome) and event.error]
        found = {
            "confirmed jobs lost": [job for job in job_ids("unserved") if not ask("ZSCORE", UNSERVED.pending, job)],
            "confirmed jobs denied": [error for error in errors if error.startswith("ResultNotFoundError")],
            "long jobs ended": [job for job in job_ids("long") if not ask("ZSCORE", WORK.active, job)],
        }
        return {name: f"{len(examples)}, such as {examples[0]}" for name, examples in found.items() if examples}


NETWORK_SCENARIOS = {
    "vanish-sentinel": Scenario(Servers.start_sentinel, Run.vanish),
    "vanish-cluster": Scenario(Servers.start_cluster, Run.vanish),
    "vanish-name": Scenario(Servers.start_named, Run.vanish),
    "one-sided-sentinel": Scenario(Servers.start_sentinel, Run.partition),
    "one-sided-sentinel-memory": Scenario(Servers.start_sentinel, Run.partition, "memory"),
    "one-sided-cluster": Scenario(Servers.start_cluster, Run.partition),
    "one-sided-cluster-memory": Scenario(Servers.start_cluster, Run.partition, "memory"),
    "name-moves": Scenario(Servers.start_named, Run.fail_over),
    "name-moves-memory": Scenario(Servers.start_named, Run.fail_over, "memory"),
    "firewall-idle": Scenario(
        Servers.start_named, Run.keep_running, prepare=lambda network: network.forget_idle_connections(after_s=15)
    ),
    "firewall-restart": Scenario(Servers.start_named, Run.restart_firewall, first_calls_after_s=0),
    "dead-address": Scenario(
        Servers.start_named,
        Run.keep_running,
        prepare=lambda network: network.point_name(BLACK_HOLE, network.servers[0].address),
        first_calls_after_s=0,
    ),
}


def run_network(name: str, directory: Path, *, module: str | None, source: Path | None) -> NetworkReport:
    """Run a scenario. `source` is a directory with another `echomq` package for all clients."""
    scenario = NETWORK_SCENARIOS[name]
    with ExitStack() as stack:
        run = Run(stack, scenario, directory, module)
        run.start_clients(source)
        if violations := run.wait_for_work():
            return NetworkReport(violations=violations)
        return run.wait_for_verdict(scenario.fault(run))
