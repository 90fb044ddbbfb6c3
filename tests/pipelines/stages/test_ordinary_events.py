"""Stages on Ray, through each ordinary event. The cluster runs in this process."""

from __future__ import annotations

from contextlib import closing

import pytest

import rayqueue
from rayqueue import errors
from tests.ordinary_events.events import restore_in_a_new_cluster, wait_for_upload
from tests.ordinary_events.table import STAGES, pairs, run_pair
from tests.ordinary_events.world import GROUP, Setup, World
from tests.pipelines.stages.ordinary_events import Stage

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_connection", "dependency_in_workers")]


@pytest.mark.timeout(180)
@pytest.mark.parametrize(("feature", "event"), pairs(*STAGES))
def test_feature_is_correct_through_event(feature, event, tmp_path):
    run_pair(feature, event, tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_stage_that_outlives_its_cluster_can_be_stopped_and_deployed_on_the_restored_one(tmp_path):
    """The event `cluster_is_lost` stops the application first, but a named stage keeps running on Ray."""
    with closing(World(tmp_path, Setup(is_tiered=True))) as world:
        app = Stage(world, None)
        try:
            app.scale(1)
            app.keep_working()
            wait_for_upload(world)
            world.cluster.stop(timeout_s=0)
            restore_in_a_new_cluster(world, force=True)
            app.may_repeat = True
            with pytest.raises(errors.ConfigError):
                app.redeploy()
            rayqueue.get_stage(GROUP).stop(timeout=0)
            app.redeploy()
            app.keep_working()
        finally:
            app.scale(0)
        app.check()
