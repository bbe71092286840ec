"""A real Prometheus scrapes the exporter and a worker, and evaluates the shipped queries."""

import asyncio
import contextlib
import json
import re
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from echomq import EchoMQ
from echomq.app import state_of
from echomq.protocol import NewSchedule
from echomq.protocol.timing.triggers import Every
from tests.faults.runtime.helpers import start_worker
from tests.integration.prometheus.helpers import ALERTS, DOCUMENTED_METRICS, start_exporter, yaml_example
from tests.support.metrics import metrics_url, scrape
from tests.support.servers import RealServer, free_port, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.topologies import cluster_deployment, sentinel_deployment

DASHBOARD = json.loads(ALERTS.with_name("grafana-dashboard.json").read_text())
PANEL_QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
VARIABLES = {variable["name"]: variable["query"] for variable in DASHBOARD["templating"]["list"]}
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
KEDA_QUERY = yaml_example("keda.yaml")["spec"]["triggers"][0]["metadata"]["query"]
(ADAPTER_RULE,) = yaml.safe_load(ALERTS.with_name("adapter-config.yaml").read_text())["externalRules"]
HPA_QUERY = ADAPTER_RULE["metricsQuery"].replace("<<.LabelMatchers>>", 'queue="mail"')
FAIL = "tests.faults.runtime.shop.fail"
WAIT = "tests.faults.runtime.shop.wait"


class Prometheus:
    """The HTTP API of a running server."""

    def __init__(self, port: int, targets: Path) -> None:
        self._port = port
        self._targets = targets

    def add_target(self, job: str, url: str) -> None:
        temporary = self._targets / "new"
        temporary.write_text(json.dumps([{"targets": [urllib.parse.urlsplit(url).netloc]}]))
        temporary.rename(self._targets / f"{job}.json")

    async def get(self, path: str, **parameters: str) -> Any:
        def request() -> Any:
            url = f"http://127.0.0.1:{self._port}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
            try:
                with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
                    return json.load(response)["data"]
            except urllib.error.HTTPError as error:
                with error:
                    if error.code != 503:
                        pytest.fail(f"{parameters}: {error.read()!r}")
                raise

        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                with contextlib.suppress(OSError):  # It is still starting.
                    return await asyncio.to_thread(request)
                await asyncio.sleep(0.1)

    async def wait_for(self, query: str, condition: Callable[[list[float]], object] = bool) -> None:
        """Wait until the values of a query meet a condition, by default that there are some."""
        values = None
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while True:
                    values = [float(row["value"][1]) for row in (await self.get("query", query=query))["result"]]
                    if condition(values):
                        return
                    await asyncio.sleep(0.1)
        except TimeoutError:
            pytest.fail(f"{query} returned {values}")


@pytest.fixture
async def prometheus(tmp_path: Path) -> AsyncIterator[Prometheus]:
    """A server with the guide's configuration, except for the intervals and the addresses."""
    config = yaml_example("prometheus.yml")
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    for job in config["scrape_configs"]:
        del job["static_configs"]
        job["file_sd_configs"] = [{"files": [f"{job['job_name']}.json"], "refresh_interval": "1s"}]
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
    (tmp_path / "alerts.yml").symlink_to(ALERTS)
    port = free_port()
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
    process = await asyncio.create_subprocess_exec("prometheus", *flags, "--log.level=warn", cwd=tmp_path)
    try:
        yield Prometheus(port, tmp_path)
    finally:
        process.kill()
        await process.wait()


@pytest.fixture(params=["standalone", "sentinel", "cluster"])
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    start: Any = {"standalone": valkey_server, "sentinel": sentinel_deployment, "cluster": cluster_deployment}
    with start[request.param]() as deployment:
        yield deployment.url


def promtool(*arguments: str, text: str = "") -> None:
    result = subprocess.run(["promtool", *arguments], input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def expand(query: str) -> str:
    """Replace the variables as Grafana would."""
    values = {"exporter": "echomq-exporter", "workers": "echomq-workers", "queue": ".*", "__rate_interval": "5m"}
    assert values.keys() - {"__rate_interval"} <= VARIABLES.keys()
    return re.sub(r"\$(\w+)", lambda match: values[match[1]], query)


def test_shipped_queries_use_documented_metrics() -> None:
    queries = [*PANEL_QUERIES, *VARIABLES.values(), *(rule["expr"] for rule in RULES), KEDA_QUERY, HPA_QUERY]
    used = {
        re.sub("_seconds_(bucket|sum|count)$", "_seconds", name) for name in re.findall(r"echomq_\w+", str(queries))
    }
    assert used
    assert used <= DOCUMENTED_METRICS.keys()


def test_autoscaler_uses_the_adapter_metric() -> None:
    (metric,) = yaml.safe_load(ALERTS.with_name("hpa.yaml").read_text())["spec"]["metrics"]
    assert metric["external"]["metric"]["name"] == ADAPTER_RULE["name"]["as"]


@pytest.mark.prometheus
def test_alert_rules_pass_their_unit_tests() -> None:
    cases = Path(__file__).with_name("alerts_test.yml")
    promtool("check", "rules", str(ALERTS))
    promtool("test", "rules", str(cases))
    checks = [check for test in yaml.safe_load(cases.read_text())["tests"] for check in test["alert_rule_test"]]
    assert {check["alertname"] for check in checks if check.get("exp_alerts")} == {rule["alert"] for rule in RULES}


@pytest.mark.prometheus
async def test_scrapes_a_queue_that_scales_from_zero(prometheus: Prometheus, url: str) -> None:
    async with EchoMQ(url) as app, start_exporter(url, "--queues", "mail", "--cache", "0") as exporter:
        endpoints = [await metrics_url(exporter)]
        prometheus.add_target("echomq-exporter", endpoints[0])
        await prometheus.wait_for(KEDA_QUERY, lambda values: values == [0])

        greet = app.task_by_name("greet", queue="mail")
        await app.ajobs("mail").set_limits(concurrency=1000)
        for number in range(501):
            await greet.options(lane=f"tenant-{number % 50}").aenqueue("world")
        for query in (KEDA_QUERY, HPA_QUERY):
            await prometheus.wait_for(query, lambda values: values == [501])
        await prometheus.wait_for('ALERTS{alertname="EchoMQNoWorkers", queue="mail"}')

        flags = ("--metrics-port", "0", "--processes", "2", "--max-jobs", "200", "--no-log-completed")
        async with start_worker(url, *flags) as worker:
            endpoints.append(await metrics_url(worker))
            prometheus.add_target("echomq-workers", endpoints[1])
            await app.task_by_name(FAIL, queue="mail").aenqueue()
            await app.task_by_name("sleep", queue="bills").aenqueue(0)  # Only a sync task has a CPU time.
            for query, expected in {
                'echomq_worker_attempts_total{task="greet", outcome="completed"}': 501,
                'echomq_queue_completed_total{queue="mail"}': 501,
                f'echomq_worker_dead_lettered_total{{task="{FAIL}"}}': 1,
                'echomq_worker_process_exits_total{reason="recycled"} > bool 0': 1,
                'echomq_queue_workers{queue="mail"}': 2,
                'ALERTS{alertname="EchoMQJobsDeadLettered", alertstate="firing"}': 1,
                'absent(ALERTS{alertname="EchoMQNoWorkers"})': 1,
                "sum(resets(echomq_worker_attempts_total[1h])) + sum(resets(echomq_worker_run_seconds_sum[1h]))": 0,
                KEDA_QUERY: 0,
            }.items():
                await prometheus.wait_for(query, [expected].__eq__)

            for query in PANEL_QUERIES:
                await prometheus.wait_for(expand(query))
            for selector, label in re.findall(r"label_values\((.*), (\w+)\)", "\n".join(VARIABLES.values())):
                assert await prometheus.get(f"label/{label}/values", **{"match[]": expand(selector)})
            for endpoint in endpoints:
                promtool("check", "metrics", text=(await scrape(endpoint)).text)

    groups = (await prometheus.get("rules"))["groups"]
    assert {rule["name"]: rule["health"] for group in groups for rule in group["rules"]} == {
        rule["alert"]: "ok" for rule in RULES
    }


@pytest.mark.prometheus
async def test_lane_limit_asks_for_one_pod_and_a_lost_schedule_raises_an_alert(
    prometheus: Prometheus, server: RealServer
) -> None:
    url = server.url
    server.execute("FLUSHALL")
    async with EchoMQ(url) as app, start_exporter(url, "--queues", "mail", "--cache", "0") as exporter:
        prometheus.add_target("echomq-exporter", await metrics_url(exporter))
        schedules, jobs = app.aschedules("mail"), app.ajobs("mail")
        await schedules._register_many([NewSchedule(name="bill", trigger=Every(60), payload=b"", source="billing")])
        missed_ms = await state_of(app).backend.sessions.anow_ms() - 600_000
        server.execute("ZADD", schedules.keys.schedules.decode(), str(missed_ms), "bill")
        server.execute("HSET", schedules.keys.schedule_record("bill").decode(), "declared_at", str(missed_ms))
        await prometheus.wait_for(KEDA_QUERY, [1].__eq__)

        async with start_worker(url, POOLED="1") as worker:
            await prometheus.wait_for(KEDA_QUERY, [0].__eq__)
            await jobs.set_limits(lane_concurrency=2)
            await app.task_by_name(WAIT, queue="mail").options(lane="acme").aenqueue_many([()] * 500)
            await prometheus.wait_for('echomq_queue_jobs{queue="mail", state="pending"}', [498].__eq__)
            for query in (KEDA_QUERY, HPA_QUERY):
                await prometheus.wait_for(query, [2].__eq__)

            alert = 'ALERTS{alertstate="firing", schedule="bill", hint=~".*echomq schedule remove mail bill.*"}'
            await prometheus.wait_for(alert)
            await worker.wait_for_log("echomq schedule remove mail bill")
