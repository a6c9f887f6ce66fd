"""The alerts, the dashboard and the manual's scrape configuration, with the real Prometheus."""

import json
import re
import shutil
import socket
import subprocess
from pathlib import Path

import httpx
import pytest

from tests.e2e.conftest import WAIT_S, dev_stack, until
from tests.hosts.machine import need

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "packaging/prometheus/rules.yml"
RULES_TEST = RULES.with_name("rules_test.yml")
DASHBOARD = json.loads((ROOT / "packaging/grafana/better-compute.json").read_text())
PAGE = (ROOT / "docs/operate/monitoring.md").read_text()


def test_each_alert_fires_in_its_case_only_and_is_in_the_manual():
    need("promtool")
    for arguments in (("check", "rules", "--lint-fatal", RULES), ("test", "rules", RULES_TEST)):
        done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
    alerts = dict(re.findall(r"(?s)alert: BetterCompute(\w+).*?severity: (\w+)", RULES.read_text()))
    assert alerts.keys() == set(re.findall(r'alertname="BetterCompute(\w+)', RULES_TEST.read_text()))
    assert alerts == dict(re.findall(r"(?m)^\| `(\w+)` \| (critical|warning) ", PAGE))


@pytest.fixture
def watched(tmp_path):
    """A development stack, and a client of the Prometheus that scrapes it."""
    need("prometheus")
    with dev_stack("--nodes", "1") as stack, socket.socket() as probe:
        [configuration] = re.findall(r"(?s)```yaml\n(.*?)```", PAGE)
        target = stack.ready["api"].removeprefix("http://")
        configuration = configuration.replace("127.0.0.1:8420", target).replace("15s", "1s")
        (tmp_path / "prometheus.yml").write_text("global: {evaluation_interval: 1s}\n" + configuration)
        shutil.copy(RULES, tmp_path)
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
        probe.close()
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        with (
            subprocess.Popen([*command, f"--web.listen-address={address}"], cwd=tmp_path) as server,
            httpx.Client(base_url=f"http://{address}/api/v1", trust_env=False, timeout=WAIT_S) as client,
        ):
            try:
                yield stack, client
            finally:
                server.terminate()


@pytest.mark.long
def test_prometheus_finds_everything_that_dashboard_rules_and_manual_name(watched):
    stack, prometheus = watched

    def query(expression):
        try:
            answer = prometheus.get("/query", params={"query": expression})
        except httpx.ConnectError:
            return []
        return [] if answer.status_code == 503 else answer.raise_for_status().json()["data"]["result"]

    until(lambda: query("sum(better_compute_worker_leading) == 1"), what="a leader")
    stack.run("run", "inventory.refresh", "--all")
    # The stack's own first command counts too, if the worker led by then.
    until(lambda: query('better_compute_commands_finished_total{outcome="succeeded"} >= 1'), what="the command")
    assert query('better_compute_nodes{state="connected"} == 1')
    until(lambda: query("better_compute_gpus"), what="the slow metrics")
    rules = [rule for group in prometheus.get("/rules").json()["data"]["groups"] for rule in group["rules"]]
    assert {(rule["health"], rule["state"]) for rule in rules} == {("ok", "inactive")}, query("ALERTS")

    panels = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
    examples = [example.replace("\\|", "|") for example in re.findall(r"\? \| `(.*)` \|", PAGE)]
    # No request has failed, so that selector is the only one without a series.
    selectors = re.findall(r"better_compute_\w+(?:\{.*?\})?", RULES.read_text().replace(', status=~"5.."', ""))
    checks = [f'better_compute_doctor_level{{check="{name}"}}' for name in _excepted_checks()]
    for expressions in (panels, examples, selectors, checks):
        assert expressions
        for expression in expressions:
            assert query(expression.replace("$job", "better-compute").replace("$__rate_interval", "1m")), expression

    stack.run("dispatch", "pause", "--reason", "a drill")
    until(lambda: query('ALERTS{alertname="BetterComputeDispatchPaused", kind="all"}'), what="the pending alert")


def _excepted_checks():
    return re.search(r'check!~"(.*?)"', RULES.read_text())[1].split("|")
