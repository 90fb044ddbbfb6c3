"""A real Prometheus scrapes a cluster with the files in `examples/monitoring/`."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml

import rayqueue
from rayqueue.common.protocol.stages import StageActivity, StageReport
from rayqueue.console.prometheus import KAFKA_FAMILIES, RAYQUEUE_FAMILIES
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.support import Api
from tests.support.stored_stage import StoredStage

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "monitoring"
TOKEN = "the-token-of-the-monitored-cluster"
VARIABLES = {"$job": "rayqueue", "$topic": ".*", "$group": ".*", "$__rate_interval": "1m"}

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="prometheus and promtool are not on the PATH. .ci/install-programs installs them.",
)


def alert_rules() -> list[dict[str, Any]]:
    return [
        rule for group in yaml.safe_load((EXAMPLES / "alerts.yml").read_text())["groups"] for rule in group["rules"]
    ]


def dashboard_queries() -> list[str]:
    dashboard = json.loads((EXAMPLES / "grafana-dashboard.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    for variable in dashboard["templating"]["list"]:
        if found := re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]):
            queries.append(f'label_replace({found[1]}, "found", "yes", "{found[2]}", ".+")')
    return [re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], query) for query in queries]


def promtool(*arguments: object, stdin: bytes = b"") -> None:
    result = subprocess.run(["promtool", *map(str, arguments)], input=stdin, capture_output=True)
    assert result.returncode == 0, (result.stdout + result.stderr).decode()


@contextlib.contextmanager
def run_prometheus(directory: Path, console_url: str) -> Iterator[Api]:
    """Runs Prometheus with the example files. Only the target and the intervals differ."""
    config = yaml.safe_load((EXAMPLES / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "500ms"}
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [urlsplit(console_url).netloc]
    rules = [{**rule, "for": "1s"} for rule in alert_rules()]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (directory / "alerts.yml").write_text(yaml.safe_dump({"groups": [{"name": "rayqueue", "rules": rules}]}))
    (directory / "rayqueue-token").write_text(TOKEN + "\n")
    promtool("check", "config", directory / "prometheus.yml")
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
    options = {"config.file": "prometheus.yml", "storage.tsdb.path": "data", "web.listen-address": address}
    api = Api(f"http://{address}")

    def is_ready() -> bool:
        assert process.poll() is None, "Prometheus has exited."
        try:
            return api.get("/-/ready").status == 200
        except ConnectionError:
            return False

    with subprocess.Popen(["prometheus", *(f"--{k}={v}" for k, v in options.items())], cwd=directory) as process:
        try:
            wait_until(is_ready, description="Prometheus")
            yield api
        finally:
            process.kill()


def query(prometheus: Api, expression: str) -> list[dict[str, Any]]:
    response = prometheus.get("/api/v1/query", query=expression)
    assert response.status == 200, (expression, response.body)
    return response.json()["data"]["result"]


def firing(prometheus: Api) -> set[tuple[str, str | None]]:
    alerts = prometheus.get("/api/v1/alerts").json()["data"]["alerts"]
    return {(one["labels"]["alertname"], one["labels"].get("broker")) for one in alerts if one["state"] == "firing"}


def test_alerts_are_documented_and_use_existing_metrics() -> None:
    names = {family.name for family in (*KAFKA_FAMILIES, *RAYQUEUE_FAMILIES)}
    for rule in alert_rules():
        assert rule["annotations"].keys() == {"summary", "description"}
        assert {name.removesuffix("_bucket") for name in re.findall(r"\b(?:rayqueue|kafka)_\w+", rule["expr"])} <= names


@pytest.mark.slow
@needs_prometheus
def test_restart_alert_needs_repeated_restarts_and_outlasts_a_gap(tmp_path: Path) -> None:
    series = []
    for process, values in (("broker-0", "1 1 2 stale"), ("broker-0/groups", "1 1 1 stale")):
        name = f'rayqueue_process_recent_restarts{{process="{process}", cause="out of memory"}}'
        series.append({"series": name, "values": values})
    expr = 'count by (cause) (ALERTS{alertname="RayqueueRepeatedRestarts", alertstate="firing"})'
    checks = [
        {"expr": expr, "eval_time": "1m", "exp_samples": []},
        {"expr": expr, "eval_time": "4m", "exp_samples": [{"labels": '{cause="out of memory"}', "value": 1}]},
        {"expr": expr, "eval_time": "10m", "exp_samples": []},
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yml")


@pytest.mark.slow
@needs_prometheus
def test_upload_alert_depends_on_the_interval_of_the_topic(tmp_path: Path) -> None:
    series = {}
    for topic, interval_s in (("minutely", 60), ("hourly", 3600)):
        series[f'rayqueue_topic_upload_interval_seconds{{topic="{topic}"}}'] = f"{interval_s}x20"
        series[f'rayqueue_partition_upload_stall_seconds{{topic="{topic}", partition="0"}}'] = "0x20"
        series[f'rayqueue_partition_upload_stall_seconds{{topic="{topic}", partition="1"}}'] = "0+60x20"
    expr = 'count by (topic) (ALERTS{alertname="RayqueueUploadsStalled", alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": expr, "eval_time": "5m", "exp_samples": []},
            {"expr": expr, "eval_time": "20m", "exp_samples": [{"labels": '{topic="minutely"}', "value": 1}]},
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yml")


@pytest.mark.slow
@needs_prometheus
def test_stage_raises_one_alert_for_a_lasting_problem(tmp_path: Path) -> None:
    series = {
        'rayqueue_stage_endangers_disk{consumergroup="d", broker="0"}': "1x10",
        'rayqueue_stage_failed{consumergroup="a"}': "1x10",
        'rayqueue_stage_problem{consumergroup="a", kind="failed"}': "1x10",
        'rayqueue_stage_problem{consumergroup="b", kind="not running"}': "1x10",
        'rayqueue_stage_problem{consumergroup="c", kind="retrying"}': "_x7 1x3",
    }
    expected = [
        {"labels": '{alertname="RayqueueStageEndangersDisk", consumergroup="d"}', "value": 1},
        {"labels": '{alertname="RayqueueStageFailed", consumergroup="a"}', "value": 1},
        {"labels": '{alertname="RayqueueStageProblem", consumergroup="b"}', "value": 1},
    ]
    expr = 'count by (alertname, consumergroup) (ALERTS{alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": expr, "eval_time": "10m", "exp_samples": expected}],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yml")


@pytest.mark.slow
@needs_prometheus
def test_source_raises_alerts_for_failed_files_and_for_a_backlog_but_not_between_polls(tmp_path: Path) -> None:
    series = {
        'rayqueue_stage_waiting_files{consumergroup="idle files"}': "0x20",
        'rayqueue_stage_failed_files{consumergroup="idle files"}': "2x20",
        'rayqueue_stage_waiting_files{consumergroup="busy files"}': "9x20",
        'rayqueue_stage_failed_files{consumergroup="busy files"}': "0x20",
        'rayqueue_stage_kafka_lag_records{consumergroup="idle copy"}': "0x20",
        'rayqueue_stage_kafka_lag_records{consumergroup="busy copy"}': "9x20",
    }
    for group in ("idle files", "busy files", "idle copy", "busy copy", "consumers"):
        series[f'rayqueue_consumergroup_lag_seconds{{consumergroup="{group}"}}'] = "0+60x20"
        series[f'kafka_consumergroup_members{{consumergroup="{group}"}}'] = "1x20"
    expected = [{"labels": '{alertname="RayqueueSourceHasFailedFiles", consumergroup="idle files"}', "value": 1}]
    for group in ("busy files", "busy copy", "consumers"):
        labels = f'{{alertname="RayqueueConsumerGroupBehind", consumergroup="{group}"}}'
        expected.append({"labels": labels, "value": 1})
    expr = 'count by (alertname, consumergroup) (ALERTS{alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": expr, "eval_time": "20m", "exp_samples": expected}],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yml")


@needs_prometheus
@pytest.mark.slow
@pytest.mark.timeout(180)
def test_prometheus_scrapes_and_alerts(tmp_path: Path) -> None:
    promtool("check", "rules", EXAMPLES / "alerts.yml")
    config = {"token": TOKEN, "offsets.topic.num.partitions": 2, "remote.storage.uri": tmp_path / "store"}
    (tmp_path / "store").mkdir()
    with (
        InProcessCluster(tmp_path / "cluster", brokers=3, config=config, console=True) as cluster,
        run_prometheus(tmp_path, cluster.console_url) as prometheus,
    ):
        settings = {"bootstrap_servers": cluster.bootstrap_servers, "token": TOKEN}
        with (
            rayqueue.AdminClient(**settings) as admin,
            rayqueue.Producer(**settings) as producer,
            rayqueue.Consumer(group_id="stats", auto_offset_reset="earliest", **settings) as consumer,
        ):
            admin.create_topic("clicks", 3, 3)
            consumer.subscribe(["clicks"])
            admin.create_queue("jobs")
            jobs = rayqueue.Queue(name="jobs", **settings)
            jobs.put("later", delay=3600)
            jobs.shutdown()
            admin.create_topic("prompts")
            admin.create_topic("archive", config={"remote.storage.enable": True})
            rayqueue.ShareConsumer("prompts", group_id="models", **settings).close()
            stage = StoredStage(settings, "embed", "prompts", "clicks")
            stage.commit(0)
            without_data = dashboard_queries()

            def all_queries_have_data() -> bool:
                producer.produce("clicks", b"click").result()
                consumer.poll(1.0)
                stage.update(report=StageReport("running"), activity=StageActivity(0.5, 8))
                for expression in list(without_data):
                    if any(series["value"][1] != "NaN" for series in query(prometheus, expression)):
                        without_data.remove(expression)
                return not without_data

            wait_until(all_queries_have_data, 60, "data for every query of the dashboard")

        assert Api(cluster.console_url).get("/metrics").status == 401
        promtool("check", "metrics", stdin=Api(cluster.console_url, TOKEN).get("/metrics").body)

        expected = {
            ("RayqueueBrokerDown", "2"),
            ("RayqueueProcessDown", None),
            ("RayqueuePartitionsUnderReplicated", None),
        }
        wait_until(lambda: not firing(prometheus) & expected, description="a healthy cluster")
        cluster.kill_broker(2)
        wait_until(lambda: firing(prometheus) >= expected, description="the alerts")
        cluster.start_broker(2)
        wait_until(lambda: not firing(prometheus) & expected, description="the end of the alerts")
        with cluster.full_disk(1):
            wait_until(lambda: ("RayqueueDiskRejectsWrites", None) in firing(prometheus), description="the disk alert")
        groups = prometheus.get("/api/v1/rules").json()["data"]["groups"]
        assert {rule["health"] for group in groups for rule in group["rules"]} == {"ok"}
