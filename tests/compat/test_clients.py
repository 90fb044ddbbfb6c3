"""Exchanges records between the native clients and kcat, kafkajs, aiokafka and the Java client.

Every client prints a consumed record as one line with the partition, the offset, the headers, the key and the value,
separated by tabs. The headers have the form `name=value,name=value`.
"""

from __future__ import annotations

import dataclasses
import json
import random
import re
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest

import rayqueue
from tests.compat import install
from tests.compat.harness import PROGRAMS_DIR, Cluster, run, unique_name

pytestmark = pytest.mark.compat

ALL_CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
UNCOMMITTED, COMMITTED = "read_uncommitted", "read_committed"
HEADERS = [("source", "compat"), ("trace", "1234")]
# The values compress well, because some clients send a batch uncompressed if that is smaller.
RECORDS = [(f"key-{number}", f"value-{number}-{'x' * 200}") for number in range(1000)]


class Kcat:
    codecs = ALL_CODECS

    def produce(self, cluster: Cluster, topic: str, codec: str) -> None:
        options = ["-P", "-t", topic, "-K:", f"-Xcompression.codec={codec}", "-Xenable.idempotence=true", "-dmsg"]
        options += [f"-H{name}={value}" for name, value in HEADERS]
        lines = "".join(f"{key}:{value}\n" for key, value in RECORDS)
        log = run([*self._command(cluster), *options], input=lines).stderr
        # librdkafka silently stops compressing if the broker does not advertise certain API versions.
        used = re.findall(r"Produce MessageSet with .*, (\w+)\)$", log, re.MULTILINE)
        assert ("uncompressed" if codec == "none" else codec) in used

    def consume(self, cluster: Cluster, topic: str, group: str, count: int, isolation: str = UNCOMMITTED) -> str:
        options = [f"-Xisolation.level={isolation}"]
        options += ["-Xauto.offset.reset=earliest", "-c", count, "-f", r"%p\t%o\t%h\t%k\t%s\n", "-G", group, topic]
        return run([*self._command(cluster), *options]).stdout

    def _command(self, cluster: Cluster) -> list[str]:
        command = [*install.kcat(), "-b", cluster.bootstrap_servers]
        if cluster.token:
            command += ["-Xsecurity.protocol=SASL_SSL", f"-Xssl.ca.location={cluster.ca_file}"]
            command += ["-Xsasl.mechanism=PLAIN", "-Xsasl.username=kcat", f"-Xsasl.password={cluster.token}"]
        return command


class JavaConsole:
    """The programs behind `kafka-console-producer` and `kafka-console-consumer`."""

    codecs = ALL_CODECS

    def produce(self, cluster: Cluster, topic: str, codec: str) -> None:
        options = ["--compression-codec", codec, "--reader-property=parse.key=true"]
        options += ["--reader-property=parse.headers=true"]
        headers = ",".join(f"{name}:{value}" for name, value in HEADERS)
        lines = "".join(f"{headers}\t{key}\t{value}\n" for key, value in RECORDS)
        run([*self._command("ConsoleProducer", cluster, topic), *options], input=lines)

    def consume(self, cluster: Cluster, topic: str, group: str, count: int, isolation: str = UNCOMMITTED) -> str:
        options = ["--group", group, "--from-beginning", "--max-messages", count, "--isolation-level", isolation]
        options += [f"--formatter-property=print.{field}=true" for field in ("partition", "offset", "headers", "key")]
        output = run([*self._command("consumer.ConsoleConsumer", cluster, topic), *options]).stdout
        rows = [line.split("\t") for line in re.sub("(Partition|Offset):", "", output).splitlines()]
        return "".join("\t".join([*row[:2], row[2].replace(":", "="), *row[3:]]) + "\n" for row in rows)

    def _command(self, tool: str, cluster: Cluster, topic: str) -> list[str]:
        command = [*install.java(), f"org.apache.kafka.tools.{tool}"]
        command += ["--bootstrap-server", cluster.bootstrap_servers, "--topic", topic]
        if cluster.token:
            login = "org.apache.kafka.common.security.plain.PlainLoginModule"
            settings = {
                "security.protocol": "SASL_SSL",
                "ssl.truststore.type": "PEM",
                "ssl.truststore.location": cluster.ca_file,
                "sasl.mechanism": "PLAIN",
                "sasl.jaas.config": f'{login} required username="java" password="{cluster.token}";',
            }
            command += [f"--command-property={name}={value}" for name, value in settings.items()]
        return command


@dataclasses.dataclass
class Script:
    """A program in `programs/`. It reads its task as JSON from standard input, and produces if the task has records."""

    command: Callable[[], list[str | Path]]
    codecs: tuple[str, ...]

    def produce(self, cluster: Cluster, topic: str, codec: str) -> None:
        self._run(cluster, topic=topic, codec=codec, headers=HEADERS, records=RECORDS)

    def consume(self, cluster: Cluster, topic: str, group: str, count: int, isolation: str = UNCOMMITTED) -> str:
        return self._run(cluster, topic=topic, group=group, count=count, isolation=isolation)

    def transact(self, cluster: Cluster, topic: str, group: str) -> None:
        """Commits the value "committed" with the offset 1 for partition 0, and then aborts another value and offset."""
        self._run(cluster, topic=topic, group=group, transactional_id=unique_name("txn"))

    def _run(self, cluster: Cluster, **task: object) -> str:
        task |= {"servers": cluster.bootstrap_servers, "token": cluster.token, "ca_file": str(cluster.ca_file)}
        return run(self.command(), input=json.dumps(task)).stdout


CLIENTS = {
    "kcat": Kcat(),
    # The other codecs are not part of kafkajs.
    "kafkajs": Script(lambda: [*install.node(), PROGRAMS_DIR / "kafkajs_client.js"], ("none", "gzip")),
    "aiokafka": Script(lambda: [install.python(), PROGRAMS_DIR / "aiokafka_client.py"], ALL_CODECS),
    "java": JavaConsole(),
}


def stored_lines(cluster: Cluster, topic: str) -> list[str]:
    """Returns the records of a topic as the native consumer reads them, in the format that the clients print."""
    lines = []
    for record in cluster.read(topic):
        headers = ",".join(f"{name}={value.decode()}" for name, value in record.headers)
        lines.append(f"{record.partition}\t{record.offset}\t{headers}\t{record.key.decode()}\t{record.value.decode()}")
    return lines


def by_partition(output: str) -> list[str]:
    """Sorts the lines by partition, and keeps the order within each partition."""
    return sorted(output.splitlines(), key=lambda line: int(line.split("\t")[0]))


@pytest.mark.parametrize(("client", "codec"), [(name, codec) for name in CLIENTS for codec in CLIENTS[name].codecs])
def test_native_consumer_reads_what_the_client_produced(client: str, codec: str, cluster: Cluster) -> None:
    topic = cluster.create_topic()
    CLIENTS[client].produce(cluster, topic, codec)

    stored = cluster.read(topic)
    partition_of = {record.key.decode(): record.partition for record in stored}
    assert len(stored) == len(RECORDS)
    assert set(partition_of.values()) == {0, 1, 2}
    expected = sorted(RECORDS, key=lambda record: partition_of[record[0]])
    assert [(record.key.decode(), record.value.decode()) for record in stored] == expected
    assert all([(name, value.decode()) for name, value in record.headers] == HEADERS for record in stored)


@pytest.mark.parametrize("client", ["kafkajs", "aiokafka"])
def test_client_aborts_and_commits(client: str, cluster: Cluster) -> None:
    topic, group = cluster.create_topic(), unique_name("group")
    CLIENTS[client].transact(cluster, topic, group)
    assert [record.value for record in cluster.read_committed(topic)] == [b"committed"]
    assert cluster.committed_offsets(group) == {0: 1}


@pytest.mark.parametrize("client", CLIENTS)
def test_group_commits_and_resumes(client: str, cluster: Cluster) -> None:
    topic, group = cluster.create_topic(), unique_name("group")
    output = ""
    for records in (RECORDS[:600], RECORDS[600:]):
        with cluster.producer() as producer:
            for key, value in records:
                producer.produce(topic, value, key, headers=HEADERS)
        output += CLIENTS[client].consume(cluster, topic, group, len(records))
        assert by_partition(output) == stored_lines(cluster, topic)
        assert cluster.committed_offsets(group) == cluster.end_offsets(topic)


@pytest.mark.parametrize("isolation", [UNCOMMITTED, COMMITTED])
@pytest.mark.parametrize("kind", ["untyped", "typed", "gzip"])
@pytest.mark.parametrize("client", CLIENTS)
def test_client_reads_past_markers_and_aborted_records(
    client: str, kind: str, isolation: str, cluster: Cluster
) -> None:
    """A fetch reads one segment, so the small segments cause responses that have only markers or aborted records."""
    topic, is_typed = unique_name("topic"), kind == "typed"
    config = {"segment.bytes": 4096, "compression.type": "gzip" if kind == "gzip" else "producer"}
    cluster.admin.create_topic(topic, 1, config=config, schema=pa.schema({"text": pa.string()}) if is_typed else None)
    generator, expected = random.Random(0), []
    with rayqueue.Producer(transactional_id=unique_name("txn"), **cluster.client_settings) as producer:
        producer.init_transactions()
        for number, is_commit in enumerate([False, True, True, False, False, True, False, True]):
            producer.begin_transaction()
            for size in (1, 5000, 1):
                value = {"text": generator.randbytes(size).hex()}
                text = json.dumps(value, separators=(",", ":"))
                producer.produce(topic, value if is_typed else text, f"key-{number}", headers=HEADERS)
                producer.flush()
                expected += [text] * (is_commit or isolation == UNCOMMITTED)
            if is_commit:
                producer.commit_transaction()
            else:
                producer.abort_transaction()

    output = CLIENTS[client].consume(cluster, topic, unique_name("group"), len(expected), isolation)
    assert [line.split("\t")[-1] for line in output.splitlines()] == expected


@pytest.mark.parametrize("client", CLIENTS)
def test_sasl_and_tls(client: str, extra_cluster: Callable[..., Cluster]) -> None:
    cluster = extra_cluster("SASL_SSL", brokers=3)
    topic, group = cluster.create_topic(), unique_name("group")
    CLIENTS[client].produce(cluster, topic, "gzip")
    output = CLIENTS[client].consume(cluster, topic, group, len(RECORDS))
    assert by_partition(output) == stored_lines(cluster, topic)
    assert cluster.committed_offsets(group) == cluster.end_offsets(topic)


def test_java_client_reports_a_wrong_token(extra_cluster: Callable[..., Cluster]) -> None:
    cluster = extra_cluster("SASL_SSL", brokers=3)
    topic = cluster.create_topic()
    command = JavaConsole()._command("ConsoleProducer", dataclasses.replace(cluster, token="wrong"), topic)
    assert "SaslAuthenticationException" in run(command, input="value\n", check=False).stderr
    assert cluster.read(topic) == []
