"""The settings of clients, topics and brokers. They have Kafka's names wherever Kafka has an equivalent.

Each setting is declared once, as a field of a `Config` class. Parsing, error messages and the settings reference in
the documentation are derived from that declaration.
"""

# Every class must be defined before a setting is parsed, because the error for a misplaced setting names its owner.
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.clients import AdminConfig, ConsumerConfig, ProducerConfig
from rayqueue.common.config.topic import TopicConfig

__all__ = ["AdminConfig", "BrokerConfig", "ConsumerConfig", "ProducerConfig", "TopicConfig"]
