"""Doubles each number of a topic exactly once, with one producer and one consumer of librdkafka.

Usage: librdkafka_exactly_once.py SERVERS SOURCE TARGET NAME

NAME is the group and the transactional id. The program prints a line for each transaction. It retries a retriable
call, aborts a transaction if an error requires that, and exits after any other error.
"""

import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer

CALL_TIMEOUT_S = 10


def retry(call, *arguments):
    while True:
        try:
            return call(*arguments, CALL_TIMEOUT_S)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


def rewind(consumer):
    """Returns to the committed offsets, so that the records of an aborted transaction are processed again."""
    for partition in consumer.committed(consumer.assignment()):
        if partition.offset < 0:
            partition.offset = OFFSET_BEGINNING
        consumer.seek(partition)


def main(servers, source, target, name):
    settings = {"bootstrap.servers": servers, "log_level": 3}
    consumer = Consumer({**settings, "group.id": name, "enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.subscribe([source])
    producer = Producer({**settings, "transactional.id": name})
    retry(producer.init_transactions)
    while True:
        messages = [message for message in consumer.consume(20, 0.2) if message.error() is None]
        if not messages:
            continue
        producer.begin_transaction()
        try:
            for message in messages:
                producer.produce(target, str(2 * int(message.value())), partition=message.partition())
            positions = consumer.position(consumer.assignment())
            retry(producer.send_offsets_to_transaction, positions, consumer.consumer_group_metadata())
            retry(producer.commit_transaction)
            print("committed", flush=True)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            retry(producer.abort_transaction)
            rewind(consumer)
            print("aborted", error, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
