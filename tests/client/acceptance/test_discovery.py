"""Finding a cluster through Ray with `bootstrap.servers=auto`. The cluster uses TLS and a token."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import textwrap

import pytest
import ray

import rayqueue
from rayqueue import aio, errors
from tests.support.certificates import tls_config
from tests.support.cli_support import COMMAND
from tests.support.env import TIMEOUT, unique_name

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.usefixtures("ray_connection")]

SMALL = {"num.replica.actors": 1, "num.standby.replica.actors": 0, "offsets.topic.num.partitions": 1}


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return tls_config(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def name(ray_connection, tls):
    config = {**SMALL, **tls, "token": "secret"}
    with rayqueue.testing.cluster(config=config) as cluster:
        yield cluster.name


@pytest.fixture
def topic(name):
    topic = unique_name("t")
    with rayqueue.AdminClient(cluster=name) as admin:
        admin.create_topic(topic)
    return topic


@pytest.fixture
def run(ray_address):
    """A function that runs a command in a new process, and returns its result if it succeeds."""

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "RAY_ADDRESS": ray_address}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        assert result.returncode == 0, result.stdout + result.stderr
        return result

    return run


def test_clients_and_status_need_only_the_name(name, topic, group):
    with rayqueue.Producer(cluster=name) as producer:
        producer.produce(topic, b"a")

    async def consume():
        async with aio.Consumer(topic, cluster=name, group_id=group, auto_offset_reset="earliest") as consumer:
            return (await consumer.poll(TIMEOUT)).value

    assert asyncio.run(consume()) == b"a"
    assert {summary.group: summary.lag for summary in rayqueue.status(name).groups}[group] == 0


def test_ray_data_tasks_inherit_the_security_settings(name, topic):
    written = rayqueue.write_topic(ray.data.from_items([{"value": b"a"}, {"value": b"b"}]), topic, cluster=name)
    assert rayqueue.written_by(topic, written.write_id, cluster=name) == written.written
    assert sorted(row["value"] for row in rayqueue.read_topic(topic, cluster=name).take_all()) == [b"a", b"b"]


def test_admin_client_can_be_passed_to_a_task(name, topic):
    with rayqueue.AdminClient(cluster=name) as admin:
        assert topic in ray.get(ray.remote(num_cpus=0)(lambda admin: admin.list_topics()).remote(admin))


def test_own_ca_file_takes_precedence(name, tmp_path):
    with (
        rayqueue.AdminClient(cluster=name, ssl_ca_location=tls_config(tmp_path)["ssl.ca.location"]) as admin,
        pytest.raises(errors.AuthenticationError),
    ):
        admin.list_topics()


def test_client_that_requires_tls_rejects_a_plaintext_cluster():
    with (
        rayqueue.testing.cluster(config=SMALL) as plaintext,
        rayqueue.AdminClient(cluster=plaintext.name, security_protocol="SSL") as admin,
        pytest.raises(errors.ConfigError),
    ):
        admin.list_topics()


def test_command_line_needs_only_the_name(name, topic, run):
    result = run(*COMMAND, "topic", "list", "--name", name)
    assert topic in result.stdout
    assert result.stderr == ""


@pytest.mark.parametrize("first_use", ["rayqueue.connect(name)", "rayqueue.AdminClient(cluster=name).list_topics()"])
def test_forked_child_finds_the_cluster_without_ray(name, topic, run, first_use):
    script = f"""
        import multiprocessing, subprocess, sys
        import rayqueue

        name, topic = sys.argv[1:]
        {first_use}

        def child():
            sys.modules["ray"] = subprocess.Popen = None
            with rayqueue.Producer(cluster=name) as producer:
                producer.produce(topic, b"a").result()

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        sys.exit(process.exitcode)
    """
    run(sys.executable, "-c", textwrap.dedent(script), name, topic)
    assert rayqueue.topic_range(topic, cluster=name).offsets == 1


def test_forked_child_finds_the_cluster_in_the_ray_cluster_of_its_parent(name, run):
    script = """
        import multiprocessing, os, sys
        import ray, rayqueue

        ray.init()
        os.environ["RAY_ADDRESS"] = "127.0.0.1:1"

        def child():
            rayqueue.AdminClient(cluster=sys.argv[1]).list_topics()

        process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
        process.start()
        process.join(100)
        sys.exit(process.exitcode != 0)
    """
    run(sys.executable, "-c", textwrap.dedent(script), name)


def test_fork_during_the_lookup_works_on_both_sides(name, topic, run):
    script = """
        import multiprocessing, sys, threading
        import rayqueue

        name, topic = sys.argv[1:]
        looking_up = threading.Event()
        parent_is_done = multiprocessing.Event()
        sys.addaudithook(lambda event, _: event == "subprocess.Popen" and looking_up.set())
        producer = rayqueue.Producer(cluster=name)

        def send():
            producer.produce(topic, b"a").result()

        def parent():
            send()
            parent_is_done.set()

        def child():
            send()
            assert parent_is_done.wait(100)

        threading.Thread(target=parent).start()
        assert looking_up.wait(100)
        process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
        process.start()
        process.join(100)
        sys.exit(process.exitcode != 0)
    """
    run(sys.executable, "-c", textwrap.dedent(script), name, topic)
    assert rayqueue.topic_range(topic, cluster=name).offsets == 2


def test_finding_the_cluster_leaves_the_process_alone(name, run):
    script = """
        import asyncio, ctypes, faulthandler, os, resource, signal, sys
        import rayqueue

        def handlers():
            native = []
            for number in range(1, signal.SIGSYS + 1):
                action = (ctypes.c_void_p * 32)()  # The first field of `struct sigaction` is the handler.
                ctypes.CDLL(None).sigaction(number, None, action)
                native.append(action[0])
            return native, signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT), faulthandler.is_enabled()

        def other_state():
            return sys.excepthook, resource.getrlimit(resource.RLIMIT_NOFILE), os.environ.get("PYTHONBREAKPOINT")

        async def main():
            stopping = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
            resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
            own_handlers = handlers()
            own_state = other_state()
            await asyncio.to_thread(lambda: rayqueue.Queue(cluster=sys.argv[1]).shutdown())
            assert (handlers(), other_state()) == (own_handlers, own_state)

            await asyncio.to_thread(rayqueue.status, sys.argv[1])
            assert handlers() == own_handlers
            rayqueue.connect(sys.argv[1])
            assert handlers() == own_handlers
            signal.raise_signal(signal.SIGTERM)
            await stopping.wait()

        asyncio.run(main())
    """
    run(sys.executable, "-c", textwrap.dedent(script), name)


@pytest.mark.soak
def test_uvicorn_shuts_down_gracefully_after_a_client_has_found_the_cluster(name, run):
    script = """
        import contextlib, signal, sys
        import fastapi, rayqueue, uvicorn

        @contextlib.asynccontextmanager
        async def lifespan(_):
            async with rayqueue.aio.AdminClient(cluster=sys.argv[1]) as admin:
                await admin.list_topics()
                signal.raise_signal(signal.SIGTERM)
                yield
            print("stopped")

        signal.signal(signal.SIGTERM, lambda *_: None)  # uvicorn raises the signal again at its end.
        app = fastapi.FastAPI(lifespan=lifespan)
        uvicorn.run(app, port=0)
    """
    assert "stopped" in run(sys.executable, "-c", textwrap.dedent(script), name).stdout


def test_concurrent_clients_in_a_process_without_a_ray_connection(name, run):
    script = """
        import asyncio, sys
        import ray
        from rayqueue.aio import AdminClient

        async def describe():
            async with AdminClient(cluster=sys.argv[1]) as admin:
                return (await admin.describe_cluster()).cluster_id

        async def main():
            assert len(set(await asyncio.gather(*(describe() for _ in range(4))))) == 1

        asyncio.run(main())
        assert not ray.is_initialized()
    """
    run(sys.executable, "-c", textwrap.dedent(script), name)


def test_status_command_with_explicit_addresses(name, tls, topic, group, run):
    with rayqueue.AdminClient(cluster=name) as admin:
        admin.reset_group_offsets(group, topics=[topic])
    options = ["-b", rayqueue.connect(name).bootstrap_servers, "--token", "secret"]
    result = run(*COMMAND, "status", *options, "--ssl-ca-location", tls["ssl.ca.location"])
    assert group in result.stdout
