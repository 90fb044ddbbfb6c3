"""The console's actions on groups and ACLs in Chromium."""

from __future__ import annotations

from contextlib import closing

import pytest
from playwright.sync_api import expect

from rayqueue.testing import InProcessCluster
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.console.browser import BROWSER_MARKS, click, log_in, stat
from tests.support.env import unique_name
from tests.support.stored_stage import store_ended_stage

pytestmark = BROWSER_MARKS


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    config = {"token": TOKEN, "offsets.topic.num.partitions": 1}
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=config, console=True) as cluster,
        closing(SecureEnv(cluster)) as env,
    ):
        yield env


def visit(env, page, path: str, *permissions: str) -> None:
    user = env.user(*permissions)
    page.goto(path)
    log_in(page, user, PASSWORD)


def test_group_of_a_stage_is_not_deleted(env, page):
    group = unique_name("g")
    store_ended_stage(env.superuser, group, env.topic(3), 2, target=env.topic(), name="embed")
    visit(env, page, f"/groups?id={group}", "all topic *", "all group *")
    click(page, "Delete")
    click(page, "Delete group")
    expect(page.get_by_role("dialog")).to_contain_text("write every result twice")
    expect(page.get_by_role("dialog")).to_contain_text("stage delete embed")
    assert env.admin.describe_group(group).offsets[0].committed == 2


def test_reset_of_all_topics_includes_the_partitions_without_an_offset(env, page):
    topic, group = unique_name("t"), unique_name("g")
    env.admin.create_topic(topic, partitions=3)
    env.fill(topic, 9)
    env.admin.reset_group_offsets(group, {(topic, 0): 0})
    visit(env, page, f"/groups?id={group}", "all topic *", "all group *")
    click(page, "Reset offsets")
    page.get_by_label("Reset to").select_option("latest")
    click(page, "Preview")
    expect(page.get_by_role("dialog").get_by_text("New offset", exact=True)).to_have_count(2)
    page.get_by_role("dialog").get_by_role("button", name="Reset offsets").click()
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(stat(page, "Lag")).to_have_text("0")
    assert [offset.lag for offset in env.admin.describe_group(group).offsets] == [0, 0, 0]


def test_acl_with_a_misleading_name_is_refused(env, page):
    visit(env, page, "/acls", "all cluster")
    before = env.admin.list_acls()
    click(page, "Create ACL")
    for user, name, refused in (("bob", "clicks ", "clicks "), ("bob ", "clicks", "bob "), ("bob", "ord*", "ord*")):
        page.get_by_role("textbox", name="User").fill(user)
        page.get_by_placeholder("A name, a prefix or *").fill(name)
        click(page, "Create")
        expect(page.get_by_role("dialog")).to_contain_text(repr(refused))
    assert env.admin.list_acls() == before


def test_restricted_user_learns_that_groups_may_be_hidden(env, page):
    topic = env.topic(1)
    env.admin.reset_group_offsets(unique_name("g"), topics=[topic])
    visit(env, page, "/groups", f"read topic {topic}")
    expect(page.get_by_text("You see only the groups that you may describe.")).to_be_visible()
