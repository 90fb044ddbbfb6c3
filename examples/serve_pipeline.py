"""Writes HTTP requests to a topic in a Ray Serve deployment, and processes them in a pool of async actors.

    pip install 'rayqueue[serve]'
    python examples/serve_pipeline.py

The deployment responds as soon as an order is stored, so slow processing never delays an HTTP request. The example
deletes its data when it ends.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile

import aiohttp
import ray
from ray import serve
from starlette.requests import Request

import rayqueue
from rayqueue.aio import AdminClient, Consumer, Producer

CLUSTER = APPLICATION = "serve-pipeline"
TOPIC = "orders"
GROUP = "billing"
PARTITIONS = 8
TIMEOUT_S = 120


@serve.deployment(max_ongoing_requests=100, ray_actor_options={"num_cpus": 0}, logging_config={"log_level": "WARNING"})
class OrderApi:
    """Stores each request as a record. All concurrent requests of a replica share one producer."""

    def __init__(self) -> None:
        self._producer = Producer(cluster=CLUSTER, value_serializer="json")

    async def __call__(self, request: Request) -> dict[str, int]:
        order = await request.json()
        stored = await self._producer.send_and_wait(TOPIC, order, key=order["customer"])
        return {"partition": stored.partition, "offset": stored.offset}

    async def __del__(self) -> None:  # Serve awaits this method when it stops the replica.
        await self._producer.close()


@ray.remote(num_cpus=0)
class Worker:
    """One member of the consumer group."""

    def __init__(self) -> None:
        self._stopping = False

    async def run(self) -> list[int]:
        """Processes orders until `stop` is called, and returns their ids."""
        processed = []
        settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        async with Consumer(TOPIC, settings, cluster=CLUSTER, value_deserializer="json") as consumer:
            while not self._stopping:
                if messages := await consumer.consume(100, timeout=0.2):
                    processed += await asyncio.gather(*(self._bill(message.value) for message in messages))
                    await consumer.commit()
        return processed

    async def _bill(self, order: dict) -> int:
        await asyncio.sleep(0.01)  # Call a database or another service here.
        return order["id"]

    async def stop(self) -> None:
        self._stopping = True


async def send_orders(url: str, count: int) -> None:
    async def post(number: int) -> None:
        async with session.post(url, json={"id": number, "customer": f"customer-{number % 50}"}) as response:
            await response.read()

    async with aiohttp.ClientSession(raise_for_status=True, connector=aiohttp.TCPConnector(limit=32)) as session:
        await asyncio.gather(*(post(number) for number in range(count)))


async def wait_until_processed() -> None:
    async with AdminClient(cluster=CLUSTER) as admin:
        while (
            not await admin.list_groups() or (group := await admin.describe_group(GROUP)).lag != 0 or not group.offsets
        ):
            await asyncio.sleep(0.1)


async def run(url: str, orders: int, pool_size: int) -> bool:
    """Sends the orders while the pool processes them. Returns whether every order was processed."""
    workers = [Worker.remote() for _ in range(pool_size)]
    results = [worker.run.remote() for worker in workers]
    await send_orders(url, orders)
    await wait_until_processed()
    await asyncio.gather(*(worker.stop.remote() for worker in workers))
    shares = await asyncio.gather(*results)
    processed = {order for share in shares for order in share}
    print(f"{orders} orders sent, {len(processed)} processed, by worker: {[len(share) for share in shares]}")
    return processed == set(range(orders))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--orders", type=int, default=2_000, help="The number of HTTP requests to send.")
    parser.add_argument("--workers", type=int, default=3, help="The number of consuming actors.")
    parser.add_argument("--port", type=int, default=8000, help="The HTTP port of Ray Serve.")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, rayqueue.start(CLUSTER, brokers=1, data_dir=directory):
        with rayqueue.AdminClient(cluster=CLUSTER) as admin:
            admin.create_topic(TOPIC, PARTITIONS)
        serve.start(http_options={"port": arguments.port})
        try:
            serve.run(OrderApi.bind(), name=APPLICATION, route_prefix="/orders")
            pipeline = run(f"http://127.0.0.1:{arguments.port}/orders", arguments.orders, arguments.workers)
            succeeded = asyncio.run(asyncio.wait_for(pipeline, TIMEOUT_S))
        finally:
            serve.delete(APPLICATION)
            if not serve.status().applications:  # Other applications may be using this Ray cluster.
                serve.shutdown()
    raise SystemExit(0 if succeeded else 1)


if __name__ == "__main__":
    main()
