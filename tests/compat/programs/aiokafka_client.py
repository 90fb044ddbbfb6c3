"""Produces or consumes with aiokafka. `test_clients.py` describes the JSON input and the output."""

import asyncio
import json
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.helpers import create_ssl_context


async def transact(task, settings):
    async with AIOKafkaProducer(**settings, transactional_id=task["transactional_id"]) as producer:
        for value, offset, end in [
            (b"committed", 1, producer.commit_transaction),
            (b"aborted", 2, producer.abort_transaction),
        ]:
            await producer.begin_transaction()
            await producer.send_and_wait(task["topic"], value)
            await producer.send_offsets_to_transaction({TopicPartition(task["topic"], 0): offset}, task["group"])
            await end()


async def main(task):
    settings = {"bootstrap_servers": task["servers"]}
    if task["token"]:
        settings |= {
            "security_protocol": "SASL_SSL",
            "ssl_context": create_ssl_context(cafile=task["ca_file"]),
            "sasl_plain_username": "aiokafka",
            "sasl_plain_password": task["token"],
        }
    if "transactional_id" in task:
        await transact(task, settings)
        return
    if "records" in task:
        codec = None if task["codec"] == "none" else task["codec"]
        headers = [(name, value.encode()) for name, value in task["headers"]]
        async with AIOKafkaProducer(**settings, compression_type=codec, enable_idempotence=True) as producer:
            futures = [
                await producer.send(task["topic"], value.encode(), key.encode(), headers=headers)
                for key, value in task["records"]
            ]
            await asyncio.gather(*futures)
        return
    settings |= {"group_id": task["group"], "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with AIOKafkaConsumer(task["topic"], **settings, isolation_level=task["isolation"]) as consumer:
        for _ in range(task["count"]):
            record = await consumer.getone()
            headers = ",".join(f"{name}={value.decode()}" for name, value in record.headers)
            print(record.partition, record.offset, headers, record.key.decode(), record.value.decode(), sep="\t")
        await consumer.commit()


asyncio.run(main(json.load(sys.stdin)))
