"""The features that move the records of topics with Ray's tasks and actors. `rayqueue` exports their public names.

datasets/   reading and writing with Ray Data, and training
stages/     `map_topic`, which applies a function to a topic exactly once
sources/    the stages that bring files and Kafka topics into a topic
"""
