"""The decision whether a start looks for a backup."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rayqueue.actors.deployment import nodes
from rayqueue.actors.deployment.survey import Survey, take_survey
from rayqueue.errors import ConfigError, StorageError
from rayqueue.server.controller.settings import StartSettings
from tests.actors.node_reports import EMPTY_NODES, SELECTOR, node

HEAD = replace(node("head"), has_cluster_file=True)


@pytest.fixture
def survey_of(monkeypatch):
    def take(*reports: nodes.NodeReport, has_min_nodes: bool = True) -> Survey:
        monkeypatch.setattr(nodes, "probe_all", lambda _: (list(reports), ""))
        return take_survey("/data", StartSettings(node_selector=SELECTOR), "id", has_min_nodes, "s3://backup")

    return take


def test_restore_waits_for_all_nodes_and_ignores_the_signs_on_the_head(survey_of):
    assert isinstance(survey_of(HEAD, *EMPTY_NODES[:2]).obstacle(3, is_overdue=True), ConfigError)
    complete = survey_of(HEAD, *EMPTY_NODES)
    assert complete.obstacle(3, is_overdue=False) is None
    assert complete.needs_restore


def test_only_a_used_directory_prevents_a_restore(survey_of):
    survivor = node("d", 3)
    found = survey_of(survivor, *EMPTY_NODES)
    assert not found.needs_restore
    assert isinstance(found.obstacle(3, is_overdue=True), StorageError)
    assert survey_of(replace(survivor, unused_brokers=frozenset([3])), *EMPTY_NODES).backup_uri


def test_head_that_knows_a_cluster_does_not_restore_it_alone(survey_of):
    assert not survey_of(HEAD, has_min_nodes=False).needs_restore
    assert survey_of(HEAD, node("x"), has_min_nodes=False).needs_restore
