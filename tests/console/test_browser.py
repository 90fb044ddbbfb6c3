"""The console's pages in Chromium. Every test also fails on a script error or a violation of the security policy."""

from __future__ import annotations

import json
import re
from contextlib import closing
from datetime import datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from playwright.sync_api import expect

import rayqueue
from rayqueue.admin.replay import recount_letters
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin import stages
from rayqueue.common.protocol.health import OUT_OF_MEMORY, Restart
from rayqueue.common.protocol.ledger import FileEntry
from rayqueue.common.protocol.stages import ControlChange, StageActivity, StageReport, join_targets
from rayqueue.common.util.clock import wall_ms
from rayqueue.console import reader
from rayqueue.server.controller.drains import RemoveBroker
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import PASSWORD, TOKEN
from tests.console.browser import BROWSER_MARKS, HOSTILE, REMOTE_HOST, click, log_in, stat
from tests.console.proxy import PREFIX, reverse_proxy
from tests.console.stored_source import StoredSource
from tests.server.schema_registry.support import Rest, record as avro_record
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.queue_support import reject
from tests.support.stored_stage import StoredStage, store_ended_stage
from tests.support.transaction_support import open_transaction
from tests.tables.support import COMPACT, accounts_topic, write_balances

pytestmark = BROWSER_MARKS

UNKNOWN = "\N{EN DASH}"
CONFIG = {"offsets.topic.num.partitions": 2, "console.allowed.hosts": REMOTE_HOST}
RIDES = pa.table({"city": ["Oslo", "Rome"] * 60, "km": range(120), "id": [2**60 + row for row in range(120)]})


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    with (
        InProcessCluster(tmp_path_factory.mktemp("cluster"), config=CONFIG, console=True) as cluster,
        closing(Env(cluster)) as env,
    ):
        yield env


@pytest.fixture(scope="module")
def rides(env):
    topic = env.topic(prefix="rides", schema=RIDES.schema)
    env.write_table(topic, RIDES)
    return topic


def test_overview_shows_a_failover_without_a_reload(open_page, tmp_path):
    with InProcessCluster(tmp_path, brokers=3, config=CONFIG, console=True) as cluster, closing(Env(cluster)) as env:
        page = open_page(cluster)
        page.goto("/topics")
        expect(page.get_by_text("No topics yet")).to_be_visible()
        env.topic(partitions=3)
        page.get_by_role("link", name="Overview").click()
        broker = page.get_by_role("article", name="Broker 2")
        expect(page.locator(".health.good")).to_be_visible()
        expect(broker.locator(".chip.leader")).to_have_count(1)
        expect(stat(page, "Produced")).to_have_text("0/s")
        assert page.evaluate("Object.keys(Chart.instances).length") == 3

        cluster.stop_replica(2)
        expect(broker.locator(".chip.lagging")).to_have_count(3)
        expect(page.locator(".chip.leader")).to_have_count(3)
        expect(page.locator(".health.warning")).to_be_visible()
        expect(page.locator(".timeline .badge", has_text="election").first).to_be_visible()

        cluster.start_replica(2)
        expect(page.locator(".health.good")).to_be_visible()
    expect(page.get_by_text("Reconnecting")).to_be_visible()
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.get_by_text("The data below is from")).to_be_visible()
    expect(page.locator(".health")).to_be_hidden()


def test_console_moves_to_another_broker_and_keeps_the_login(open_page, tmp_path):
    with InProcessCluster(tmp_path, brokers=2, config=CONFIG | {"token": TOKEN}, console=True) as cluster:
        page = open_page(cluster)
        page.goto("/")
        log_in(page, "any name", TOKEN)
        expect(page.locator(".health")).to_be_visible()
        cluster.stop_broker(0)
        expect(page.get_by_text("The console does not respond")).to_be_visible()
        expect(page.locator(".health")).to_be_hidden()

        coordinator = cluster._coordinators[cluster.active_coordinator_id]
        coordinator.call_coroutine(lambda: coordinator.submit(RemoveBroker(0)))
        wait_until(lambda: cluster.console_url is not None)
        page.goto(cluster.console_url)
        expect(page.get_by_role("article", name="Broker 1")).to_be_visible()
        expect(page.get_by_text("Live", exact=True)).to_be_visible()


def test_topic_is_created_configured_and_deleted(env, page):
    name = unique_name("made")
    page.goto("/topics")
    click(page, "Create topic")
    page.get_by_label("Name").fill(name)
    page.get_by_label("Partitions").fill("2")
    page.get_by_label("Schema").fill("city:string, km:nonsense")
    click(page, "Create")
    expect(page.get_by_role("alert")).to_contain_text("nonsense")
    page.get_by_label("Schema").fill("city:string, km:float64")
    click(page, "Create")

    expect(stat(page, "Partitions")).to_have_text("2")
    click(page, "Schema")
    expect(page.get_by_role("row", name="km float64")).to_be_visible()
    click(page, "Settings")
    page.reload()  # The tab is a part of the URL.
    click(page, "Edit retention.ms")
    page.get_by_label("Value").fill("2h")
    click(page, "Save")
    expect(page.get_by_role("cell", name="7200000")).to_be_visible()
    env.default_producer.produce(name, {"city": "Oslo", "km": 1.0}).result()
    click(page, "Edit retention.ms")
    page.get_by_label("Value").fill("1h")
    click(page, "Save")
    expect(page.get_by_role("dialog", name="Confirm the change")).to_contain_text(name)
    click(page, "Change and delete records")
    expect(page.get_by_role("cell", name="3600000").first).to_be_visible()

    click(page, "Delete")
    page.get_by_label("Type the name").fill(name)
    click(page, "Delete topic")
    expect(page).to_have_url(re.compile("/topics$"))
    assert name not in env.admin.list_topics()
    page.go_back()
    expect(page.get_by_role("alert")).to_contain_text(name)


def test_messages_are_paged_filtered_and_exported(page, rides):
    rows = page.locator("tbody tr")
    page.goto(f"/messages?topic={rides}")
    expect(rows).to_have_count(50)
    expect(rows.first).to_contain_text(str(2**60 + 119))
    click(page, "Load more")
    expect(rows).to_have_count(100)

    page.get_by_label("Filter by").select_option("km")
    page.get_by_label("Comparison").select_option("<")
    page.get_by_label("Filter value").fill("6")
    for text in ("removed", "rome"):
        click(page, "Add condition")
        page.get_by_label("Filter value").last.fill(text)
    page.get_by_role("button", name="Remove condition").nth(1).click()
    page.get_by_label("From offset").fill("2")
    click(page, "Search")
    page.reload()  # The range and the filter are parts of the URL.
    expect(rows).to_have_count(2)
    with page.expect_download() as download:
        page.get_by_role("link", name="Export Parquet").click()
    assert pq.read_table(download.value.path())["km"].to_pylist() == [3, 5]

    click(page, "5")
    page.reload()
    expect(page.get_by_role("dialog")).to_contain_text(f'"id": {2**60 + 5}')
    page.goto(f"/messages?topic={rides}&record=abc")
    expect(page.get_by_role("dialog", name="The link is not valid")).to_contain_text('"abc"')


def test_export_and_tail_use_the_form_before_it_is_submitted(page, rides):
    page.goto(f"/messages?topic={rides}")
    page.get_by_label("Filter value").fill("rome")
    page.get_by_label("Before offset").fill("6")
    link = page.get_by_role("link", name="Export Parquet")
    expect(link).to_have_attribute("href", re.compile("end_offset=6.*rome"))
    with page.expect_download() as download:
        link.click()
    assert pq.read_table(download.value.path())["km"].to_pylist() == [1, 3, 5]
    click(page, "Tail live")
    click(page, "Stop tailing")
    expect(page.locator("tbody tr")).to_have_count(3)


def test_time_fields_select_records_by_their_own_timestamps(env, open_page):
    topic = env.topic()
    for time in ("10:50", "11:05", "10:55", "11:20", "12:01", "11:58", "11:59", "12:10"):
        timestamp = datetime.fromisoformat(f"2026-01-31T{time}+05:30")
        env.default_producer.produce(topic, time, timestamp=timestamp).result(TIMEOUT)
    page = open_page(env.cluster, timezone_id="Asia/Kolkata")
    page.goto(f"/messages?topic={topic}")
    page.get_by_label("From time").fill("2026-01-31T11:00")
    page.get_by_label("Before time").fill("2026-01-31T12:00")
    click(page, "Search")
    values = page.locator("td[data-title=Value]")
    expect(values).to_contain_text(["11:59", "11:58", "11:20", "11:05"])
    expect(values).to_have_count(4)

    # The field cannot show the millisecond that excludes the last record.
    page.goto(f"/messages?topic={topic}&start_ms={int(timestamp.timestamp() * 1000) + 1}")
    with page.expect_download() as download:
        page.get_by_role("link", name="Export JSON").click()
    assert download.value.path().read_bytes() == b""


def test_pages_show_that_an_open_transaction_hides_records(env, page):
    topic = env.topic()
    producer = open_transaction(env, topic, unique_name("txn"))
    env.fill(topic, 1)
    note = page.get_by_text("An open transaction hides the records of partition 0 from offset 0 on.")
    page.goto(f"/messages?topic={topic}")
    expect(note).to_be_visible()
    expect(page.get_by_text("No message can be read yet")).to_be_visible()
    page.goto(f"/messages?topic={topic}&tail=true")
    expect(note).to_be_visible()
    page.goto(f"/query?topic={topic}")
    click(page, "Run")
    expect(note).to_be_visible()

    producer.commit_transaction()
    wait_until(lambda: len(env.read(topic)) == 2)
    page.goto(f"/messages?topic={topic}")
    expect(page.locator("tbody tr")).to_have_count(2)
    expect(note).to_have_count(0)


def test_query_states_whether_it_saw_the_table_or_all_records(env, page):
    topic = accounts_topic(env, config=COMPACT | {"min.compaction.lag.ms": 3_600_000})
    write_balances(env, topic, {"ada": 1, "bob": 2})
    write_balances(env, topic, {"ada": 10, "bob": None})
    page.goto(f"/query?topic={topic}&sql=SELECT count(*), sum(balance) FROM records")
    click(page, "Run")
    expect(page.locator("tbody td")).to_have_text(["1", "10"])
    expect(page.get_by_text("The query saw the latest record of each key")).to_be_visible()
    page.get_by_label("Rows").select_option(label="All records")
    click(page, "Run")
    page.reload()
    click(page, "Run")
    expect(page.locator("tbody td")).to_have_text(["4", "13"])
    expect(page.get_by_text("The query saw all selected records")).to_be_visible()


def test_cells_show_spaces_line_breaks_and_the_time_zone(env, open_page):
    topic = env.topic(config={"retention.ms": -1})
    env.default_producer.produce(topic, b"a   b\nc", timestamp=1_700_000_000_000).result(TIMEOUT)
    page = open_page(env.cluster, timezone_id="Asia/Kolkata")
    page.goto(f"/messages?topic={topic}")
    expect(page.locator("td[data-title=Time]")).to_have_text("2023-11-15 03:43:20.000 UTC+05:30")
    value = page.locator("td[data-title=Value]")
    assert value.inner_text().startswith("a   b")
    expect(value.locator(".line-break")).to_be_visible()


def test_export_shows_why_it_cannot_start(open_page, tmp_path, monkeypatch):
    with InProcessCluster(tmp_path, config=CONFIG, console=True) as cluster, closing(Env(cluster)) as env:
        topic = env.topic()
        env.fill(topic, 1)
        page, downloads = open_page(cluster), []
        page.on("download", lambda download: downloads.append(download))
        page.goto(f"/messages?topic={topic}")
        expect(page.locator("tbody tr")).to_have_count(1)
        monkeypatch.setattr(reader, "LOOKUP_TIMEOUT_S", 1.0)
        cluster.stop_replica(0)
        page.get_by_role("link", name="Export CSV").click()
        expect(page.get_by_role("alert")).to_contain_text(re.compile(f"The export has failed.*{topic}"))
        assert downloads == []
        cluster.start_replica(0)


def test_login_page_explains_an_ended_login_and_a_used_link(open_page, secure):
    topic = secure.topic(records=1)
    user = secure.user(f"read topic {topic}")
    page = open_page(secure.cluster)
    page.goto("/api/login?ticket=used")
    expect(page.get_by_text("This login link has been used")).to_be_visible()
    expect(page).to_have_url(f"{secure.cluster.console_url}/")

    page.goto(f"/messages?topic={topic}")
    log_in(page, user, PASSWORD)
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.get_by_text("Live", exact=True)).to_be_visible()
    page.context.clear_cookies()
    page.get_by_role("link", name="Export CSV").click()
    expect(page.get_by_text("Your login has ended")).to_be_visible()

    log_in(page, user, PASSWORD)
    expect(page.locator("tbody tr")).to_have_count(1)
    secure.admin.alter_user(user, "changed")  # The page loads no data by itself.
    expect(page.get_by_text("Your login has ended")).to_be_visible()

    log_in(page, user, "changed")
    click(page, "Log out")
    expect(page.get_by_label("User name")).to_be_visible()
    expect(page.get_by_text("Your login has ended")).to_have_count(0)


def test_values_are_decoded_and_filtered_by_a_field(env, page):
    topic = env.topic()
    env.write_table(topic, pa.table({"value": [b'{"city": "Oslo"}', b'{"city": "Rome"}', b"text"]}))
    page.goto(f"/messages?topic={topic}")
    page.get_by_label("Values").select_option("json")
    page.get_by_label("Filter by").select_option("column")
    page.get_by_label("Path, such as").fill("city")
    page.get_by_label("Filter value").fill("rome")
    click(page, "Search")
    expect(page.get_by_role("columnheader", name="city")).to_be_visible()
    expect(page.locator("tbody tr")).to_have_count(1)
    click(page, "1")
    expect(page.get_by_role("dialog")).to_contain_text('"city": "Rome"')


def test_test_message_is_produced_and_new_ones_are_tailed(env, page):
    topic = env.topic()
    page.goto(f"/messages?topic={topic}")
    expect(page.get_by_text("This topic has no messages")).to_be_visible()
    click(page, "Produce message")
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value", exact=True).fill('{"a":[1]}')
    dialog.get_by_label("Headers").fill("source=test")
    click(page, "Produce")
    expect(dialog.locator("pre").nth(1)).to_have_text(json.dumps({"a": [1]}, indent=2))
    assert [(one.value, one.headers) for one in env.read(topic)] == [(b'{"a":[1]}', [("source", b"test")])]

    page.keyboard.press("Escape")
    click(page, "Tail live")
    expect(page.get_by_text("Waiting for new messages")).to_be_visible()
    env.default_producer.produce(topic, b"fresh").result(TIMEOUT)
    expect(page.locator("tbody tr")).to_contain_text(["fresh"])


@pytest.mark.parametrize("host", ["127.0.0.1", REMOTE_HOST])
def test_record_is_copied_with_and_without_the_clipboard_api(env, open_page, host):
    topic, value = env.topic(), '{"id":\r\n9007199254740993}'
    env.default_producer.produce(topic, value.encode(), b"\xff", headers={"host": host}).result(TIMEOUT)
    page = open_page(env.cluster)
    page.context.grant_permissions(["clipboard-read", "clipboard-write"], origin=env.cluster.console_url)

    def copy(button) -> str:
        page.goto(f"{env.cluster.console_url.replace('127.0.0.1', host)}/messages?topic={topic}&record=0/0")
        assert page.evaluate("'clipboard' in navigator") == (host != REMOTE_HOST)
        button.click()
        expect(page.get_by_role("button", name="Copied")).to_be_visible()
        page.goto("/missing")
        return page.evaluate("navigator.clipboard.readText()")

    assert copy(page.get_by_role("button", name="Copy", exact=True).nth(1)) == value
    line = copy(page.get_by_role("button", name="Copy as JSON"))
    assert line == page.request.get(f"/api/topics/{topic}/export?format=jsonl").text()


def test_record_is_resent_to_another_topic(env, page):
    source, target = env.topic(), env.topic()
    env.default_producer.produce(source, b"\xff\x00", b"key").result(TIMEOUT)
    page.goto("/topics")
    expect(page.get_by_role("link", name=target)).to_be_visible()
    page.goto(f"/messages?topic={source}&record=0/0")
    click(page, "Resend")
    topics = page.get_by_role("dialog", name="Resend").get_by_role("combobox")
    expect(topics).to_have_value(source)
    topics.select_option(target)
    click(page, "Resend record")
    page.get_by_role("link", name=f"{target}-0").click()
    expect(page.get_by_role("dialog", name=f"{target}-0, offset 0")).to_contain_text("ff00")
    assert [(one.key, one.value) for one in env.read(target)] == [(b"key", b"\xff\x00")]


def test_schema_is_changed_after_a_preview_while_a_tail_runs(env, page, open_page):
    topic = env.topic(schema=RIDES.schema)
    tail = open_page(env.cluster)
    tail.goto(f"/messages?topic={topic}&tail=true")
    expect(tail.get_by_text("Waiting for new messages")).to_be_visible()
    env.default_producer.produce(topic, {"city": "Oslo", "km": 3}, b"first").result(TIMEOUT)
    expect(tail.locator("tbody tr")).to_contain_text(["Oslo"])

    page.goto(f"/topics/{topic}?tab=schema")
    click(page, "Change schema")
    page.get_by_label("Operation").select_option("rename")
    page.get_by_label("Field").fill("city")
    page.get_by_label("Type or new name").fill("town")
    click(page, "Add another change")
    page.get_by_label("Operation").last.select_option("drop")
    page.get_by_label("Field").last.fill("kms")
    click(page, "Preview")
    expect(page.get_by_role("alert")).to_contain_text("kms")
    page.get_by_label("Field").last.fill("km")
    click(page, "Preview")
    expect(page.get_by_role("dialog", name="Preview of version 2")).to_contain_text("Dropped km")
    assert env.admin.describe_topic(topic).schema_version == 1
    click(page, "Apply and drop fields")
    expect(page.get_by_role("heading", name="Version 2 of 2")).to_be_visible()
    click(page, "Version 1")
    expect(page.get_by_role("row", name="km int64")).to_be_visible()

    page.goto(f"/messages?topic={topic}")
    click(page, "Produce message")
    page.get_by_role("dialog").get_by_label("Key").fill("second")
    page.get_by_label("Send a tombstone").check()
    click(page, "Produce")
    expect(page.get_by_role("dialog")).to_contain_text("This record has no value")
    expect(tail.locator("th")).to_have_text(["Partition", "Offset", "Time", "Key", "town", "id", "Headers"])
    expect(tail.locator("tbody tr")).to_contain_text([re.compile("tombstone.*second"), re.compile("first.*Oslo")])


def test_fields_of_rescued_records_are_added(env, page):
    topic = env.topic(schema=RIDES.schema, config={"schema.validation": "lenient"})
    values = [json.dumps(row) for row in ({"tip": 1.5}, {"tip": 2.5}, {"tip": 3.5, HOSTILE: 1})]
    env.write_table(topic, pa.table({"rescued_value": values, "rescued_error": ["No tip.", "No tip.", HOSTILE]}))
    page.goto(f"/topics/{topic}")
    click(page, "Rescued records")
    expect(page.get_by_role("row", name="No tip. 2")).to_be_visible()
    click(page, "Add fields")
    click(page, "Preview")
    click(page, "Apply")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(page.get_by_role("row", name="tip 3 of 3")).to_have_count(0)
    assert env.admin.describe_topic(topic).schema == RIDES.schema.append(pa.field("tip", pa.float64()))

    page.get_by_role("link", name="No tip.").click()
    expect(page.locator("tbody .badge")).to_have_text(["rescued"] * 2)
    click(page, "1")
    expect(page.get_by_role("dialog")).to_contain_text('"tip": 2.5')
    assert page.evaluate("window.attacked") is None


def test_hostile_text_is_shown_and_never_run(env, page):
    untyped, typed = env.topic(), env.topic(schema=pa.schema({HOSTILE: pa.string()}))
    env.default_producer.produce(untyped, HOSTILE.encode(), key=HOSTILE.encode(), headers={HOSTILE: HOSTILE}).result(
        TIMEOUT
    )
    env.default_producer.produce(typed, {HOSTILE: HOSTILE}).result(TIMEOUT)

    def check(shown) -> None:
        expect(shown.get_by_text(HOSTILE).first).to_be_visible()
        assert (
            page.evaluate("[window.attacked, document.querySelector('main img, dialog img, body script')]")
            == [None] * 2
        )

    with env.consumer(untyped, group_id=HOSTILE, client_id=HOSTILE) as consumer:
        take(consumer, 1)
        for path in (
            f"/messages?topic={untyped}",
            f"/messages?topic={typed}",
            f"/topics/{typed}?tab=schema",
            "/",
            "/groups",
        ):
            page.goto(path)
            check(page.locator("tbody, ol"))
        page.get_by_role("link", name=HOSTILE).click()
        check(page.locator("tbody"))
    page.goto(f"/messages?topic={untyped}&record=0/0")
    check(page.get_by_role("dialog"))
    page.goto(f"/query?topic={typed}")
    click(page, "Run")
    check(page.locator("tbody"))


def test_query_shows_rows_and_errors_and_keeps_its_text(env, page, rides):
    page.goto(f"/query?topic={rides}&end_offset=10")
    page.get_by_label("SQL").fill("SELECT city, sum(km) AS total FROM records GROUP BY city ORDER BY city")
    page.keyboard.press("Control+Enter")
    expect(page.locator("tbody td")).to_have_text(["Oslo", "20", "Rome", "25"])
    page.get_by_label("SQL").fill("SELECT missing FROM records")
    click(page, "Run")
    expect(page.get_by_role("alert")).to_contain_text("missing")

    other = env.topic()
    page.reload()
    page.get_by_label("SQL").fill("SELECT 'typed'")
    page.locator("select[name=topic]").select_option(other)
    expect(page).to_have_url(re.compile(other))
    expect(page.locator("option[selected]").first).to_have_text(other)
    expect(page.get_by_label("SQL")).to_have_value("SELECT 'typed'")


def test_group_shows_its_lag_and_is_reset_after_a_preview(env, page, rides):
    group = unique_name("g")
    with env.consumer(rides, group_id=group, client_id="biller") as consumer:
        take(consumer, 20)
        consumer.commit()
        page.goto(f"/groups?search={group}")
        page.get_by_role("link", name=group).click()
        expect(stat(page, "Lag")).to_have_text("100")
        expect(page.get_by_role("cell", name="biller")).to_be_visible()
        expect(page.get_by_role("button", name="Reset offsets")).to_be_disabled()

    click(page, "Reset offsets")
    click(page, "Preview")
    expect(page.get_by_role("dialog").get_by_text("Repeats 20 records")).to_be_visible()
    assert env.admin.describe_group(group).lag == 100
    page.get_by_role("dialog").get_by_role("button", name="Reset offsets").click()
    expect(stat(page, "Lag")).to_have_text("120")


def test_keyboard_focus_survives_live_updates(env, page, rides):
    page.goto("/topics?search=rides")
    page.get_by_label("Show internal topics").focus()
    link = page.get_by_role("link", name=rides)
    expect(link).to_be_visible()
    for _ in range(10):  # The table and its eight sortable headings come first.
        page.keyboard.press("Tab")
    expect(link).to_be_focused()
    env.topic(prefix="rides-z")
    expect(page.locator("tbody tr")).to_have_count(2)
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name=rides)).to_be_visible()


def test_theme_follows_the_system_until_it_is_switched(env, open_page):
    page = open_page(env.cluster, color_scheme="dark")
    page.goto("/missing")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    click(page, "Switch theme")
    page.reload()
    expect(page.locator("html")).to_have_attribute("data-theme", "light")


def test_read_only_console_with_a_token_needs_a_login_and_offers_no_changes(open_page, tmp_path):
    with InProcessCluster(tmp_path, config={"token": "secret", "console.read.only": True}, console=True) as cluster:
        with rayqueue.AdminClient(cluster.bootstrap_servers, token="secret") as admin:
            admin.create_topic("orders")
        page = open_page(cluster)
        page.goto("/topics/orders")
        page.get_by_label("Access token").fill("wrong")
        click(page, "Log in with the token")
        expect(page.get_by_role("alert")).to_be_visible()
        page.get_by_label("Access token").fill("secret")
        click(page, "Log in with the token")

        expect(stat(page, "Partitions")).to_have_text("1")
        expect(page.get_by_role("button", name="Delete")).to_have_count(0)
        click(page, "Log out")
        expect(page.get_by_label("Access token")).to_be_visible()


def test_administrator_creates_a_user_who_sees_only_one_topic(open_page, secure):
    visible, hidden, name = secure.topic(), secure.topic(), unique_name("ana")
    page = open_page(secure.cluster)
    page.goto("/users")
    log_in(page, secure.user("all cluster"), PASSWORD)
    click(page, "Create user")
    page.get_by_label("Name").fill(name)
    page.get_by_label("Password").fill("first")
    click(page, "Create")
    row = page.get_by_role("row").filter(has_text=name)
    row.get_by_role("button", name="Change password").click()
    page.get_by_label("New password").fill("second")
    click(page, "Save")
    row.get_by_role("link", name="View ACLs").click()
    click(page, "Create ACL")
    page.get_by_role("textbox", name="User").fill(name)
    page.get_by_placeholder("A name, a prefix or *").fill(visible)
    click(page, "Create")
    expect(row).to_contain_text(visible)

    own = open_page(secure.cluster)
    own.goto("/")
    log_in(own, name, "second")
    expect(own.get_by_role("link", name=visible)).to_be_visible()
    expect(own.locator("aside")).to_contain_text(f"Logged in as {name}")
    for absent in (hidden, "Overview", "Users", "Settings"):
        expect(own.get_by_role("link", name=absent)).to_have_count(0)
    for section in ("Queues", "Transactions", "Pipeline", "Subjects"):
        own.get_by_role("link", name=section, exact=True).click()
        expect(own.get_by_text(re.compile(f"{section.lower()}s? to show"))).to_be_visible()
    own.get_by_role("link", name="Topics").click()
    expect(own.get_by_role("link", name=visible)).to_be_visible()

    row.get_by_role("button", name="Delete").click()
    click(page, "Delete ACL")
    expect(own.get_by_role("link", name=visible)).to_have_count(0)
    page.get_by_role("link", name="Users").click()
    expect(page.get_by_role("button", name="Create user")).to_be_visible()
    row.get_by_role("button", name="Delete").click()
    page.get_by_label("Type the name").fill(name)
    click(page, "Delete user")
    expect(own.get_by_label("User name")).to_be_visible()


@pytest.mark.parametrize("may_change", [False, True])
def test_user_is_offered_only_the_permitted_actions(open_page, secure, may_change):
    topic, queue = secure.topic(schema=RIDES.schema), rayqueue.Queue(name=unique_name("jobs"), **secure.superuser)
    queue.put("a")
    reject(queue, 1)
    store_ended_stage(secure.superuser, topic, topic, 0, target=topic)
    producer = secure.open(rayqueue.Producer(transactional_id=topic, **secure.superuser))
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, {"km": 1}).result(TIMEOUT)
    source = StoredSource(secure.superuser, unique_name("load"), "/landing", topic)
    source.store({"broken.csv": FileEntry("failed")})
    source.close()
    user = secure.user(
        *("read topic *", "describe_configs topic *", "describe group *", "describe_configs group *"),
        "describe transactional_id *",
    )
    if may_change:
        secure.allow(user, "all topic *", "all group *", "all transactional_id *")
    # For each page, a text that shows that it has loaded, and its actions.
    pages = {
        f"/topics?search={topic}": (topic, ["Create topic"]),
        f"/topics/{topic}?tab=schema": ("Version 1 of 1", ["Add partitions", "Delete", "Change schema"]),
        f"/topics/{topic}?tab=settings": ("cleanup.policy", ["Edit cleanup.policy"]),
        f"/messages?topic={queue.name}": ("Export CSV", ["Produce message"]),
        f"/messages?topic=dlq.{queue.name}&record=0/0": ("Copy as JSON", ["Resend"]),
        f"/groups?id={topic}": ("Time to catch up", ["Reset offsets", "Delete"]),
        f"/queues/{queue.name}": ("1 dead letter", ["Resend", "Delete"]),
        f"/stages?id={source.name}": ("broken.csv", ["Retry", "Retry all"]),
        f"/transactions?search={topic}": (f"{topic} [0]", ["Abort"]),
    }
    page = open_page(secure.cluster)
    page.request.post("/api/session", data={"user": user, "password": PASSWORD})
    for path, (text, actions) in pages.items():
        page.goto(path)
        expect(page.get_by_text(text).first).to_be_visible()
        for action in actions:
            expect(page.get_by_role("button", name=action, exact=True)).to_have_count(int(may_change))
    queue.shutdown()


def test_cluster_setting_that_deletes_records_asks_first(open_page, secure):
    topic = secure.topic(records=1)
    page = open_page(secure.cluster)
    page.goto("/settings?search=retention")
    log_in(page, "any name", TOKEN)
    click(page, "Edit retention.ms")
    page.get_by_label("Value").fill("1h")
    click(page, "Save")
    expect(page.get_by_role("dialog", name="Confirm the change")).to_contain_text(topic)
    assert secure.admin.describe_cluster_config()["retention.ms"].is_default
    click(page, "Change and delete records")
    expect(page.get_by_role("cell", name="3600000", exact=True)).to_be_visible()


def test_console_works_under_a_sub_path(open_page, secure):
    topic = secure.topic(records=1)
    with reverse_proxy(secure.cluster.console_url) as origin:
        page, root, requested = open_page(secure.cluster), origin + PREFIX, []
        page.on("request", lambda request: requested.append(request.url))
        page.goto(f"{root}/")
        log_in(page, secure.user(f"read topic {topic}"), PASSWORD)
        page.get_by_role("link", name=topic).click()
        click(page, "Schema")
        expect(page).to_have_url(f"{root}/topics/{topic}?tab=schema")
        page.reload()
        expect(stat(page, "Records")).to_have_text("1")
        secure.fill(topic, 1)
        expect(stat(page, "Records")).to_have_text("2")

        page.get_by_role("main").get_by_role("link", name="Messages").click()
        expect(page).to_have_url(f"{root}/messages?topic={topic}")
        expect(page.locator("tbody tr")).to_have_count(2)
        expect(page.locator("a[download]").first).to_have_attribute("href", re.compile(f"^{PREFIX}/api/"))
        click(page, "Log out")
        expect(page.get_by_label("User name")).to_be_visible()
    assert [url for url in requested if not url.startswith(f"{root}/")] == []


@pytest.mark.parametrize("width", [375, 1280])
def test_long_names_leave_all_columns_in_view(open_page, env, width):
    name = env.topic(prefix="long_name." * 9)
    store_ended_stage({"bootstrap_servers": env.servers}, name, name, 0, target="vectors")
    page = open_page(env.cluster, viewport={"width": width, "height": 800})
    for path in (f"/topics?search={name}", f"/groups?id={name}", f"/groups?search={name}", f"/stages?search={name}"):
        page.goto(path)
        expect(page.locator("tbody").get_by_text(name).first).to_be_visible()
        overflows = page.locator("html, .table").evaluate_all("all => all.map(e => e.scrollWidth - e.clientWidth)")
        assert not any(overflows), path


def test_filter_has_room_for_text_on_a_phone(open_page, env, rides):
    page = open_page(env.cluster, viewport={"width": 390, "height": 844})
    page.goto(f"/messages?topic={rides}")
    page.wait_for_selector("option:has-text('city')", state="attached")
    box = page.get_by_label("Filter value").bounding_box()
    assert box["width"] >= 100 and box["x"] + box["width"] <= 390


def test_subject_page_shows_the_schema_of_each_version(page, env):
    rest, subject = Rest(env.cluster.schema_registry_url), f"shop/{HOSTILE}"
    for optional in ([], ["note"]):
        rest.register(subject, avro_record("Order", *optional, id="long"))
    page.goto("/subjects")
    page.get_by_role("link", name=subject).click()
    expect(page.locator("pre.code")).to_contain_text('"name": "note"')
    page.get_by_role("link", name="Version 1").click()
    expect(page.get_by_role("heading", name="Version 1")).to_be_visible()
    assert json.loads(page.locator("pre.code").inner_text()) == json.loads(avro_record("Order", id="long"))
    assert page.evaluate("window.attacked") is None


def test_restarts_are_shown(page, env):
    broker = env.cluster._brokers[0]
    broker.set_restarts((Restart("broker-0/groups", wall_ms(), OUT_OF_MEMORY, "The node was low on memory"),))
    try:
        page.goto("/")
        expect(page.get_by_role("row").filter(has_text="broker-0/groups")).to_contain_text(OUT_OF_MEMORY)
    finally:
        broker.set_restarts(())


def test_rejected_requests_are_shown(page, env):
    topic = env.topic(prefix="rejecting")
    with pytest.raises(rayqueue.errors.InvalidPartitions):
        env.admin.create_partitions(topic, 10_000_000)
    for path in ("/", f"/topics/{topic}"):
        page.goto(path)
        expect(page.get_by_role("row").filter(has_text="InvalidPartitions")).to_contain_text(topic)


def test_expanded_traceback_stays_open_when_another_dead_letter_arrives(env, page):
    queue = rayqueue.Queue(name=unique_name("jobs"), bootstrap_servers=env.servers)
    queue.put_nowait_batch(["a", "b"])
    with pytest.raises(ValueError, match="first") as raised:
        raise ValueError("first")
    reject(queue, 1, raised.value)
    page.goto(f"/queues/{queue.name}")
    page.get_by_text("Traceback", exact=True).click()
    reject(queue, 1, "second")
    expect(page.get_by_text("2 dead letters", exact=True)).to_be_visible()
    expect(page.get_by_text('raise ValueError("first")')).to_be_visible()
    page.goto("/queues")
    queue.delete()


def test_dead_letters_of_a_queue_are_shown_and_resent(env, page):
    queue = rayqueue.Queue(name=unique_name("jobs"), bootstrap_servers=env.servers)
    queue.put_nowait_batch(["a", "b", "c"])
    reject(queue, 1, HOSTILE)
    with pytest.raises(ValueError, match="attacked") as raised:
        raise ValueError(HOSTILE)
    reject(queue, 1, raised.value)
    page.goto("/queues")
    page.get_by_role("link", name=queue.name).click()
    expect(stat(page, "Dead letters")).to_have_text("2")
    expect(page.get_by_text(HOSTILE)).to_have_count(3)
    page.get_by_text("Traceback", exact=True).click()
    expect(page.get_by_text("raise ValueError(HOSTILE)")).to_be_visible()
    assert page.evaluate("window.attacked") is None

    click(page, "Resend")
    click(page, "Resend dead letters")
    expect(page.get_by_text("Resent 2 dead letters.")).to_be_visible()
    expect(page.get_by_text("No dead letters")).to_be_visible()
    expect(stat(page, "Ready")).to_have_text("3")

    click(page, "Delete")
    page.get_by_label("Type the name").fill(queue.name)
    click(page, "Delete queue")
    expect(page.get_by_text("No queues yet")).to_be_visible()


def test_opened_dead_letter_returns_to_its_queue_once(env, page):
    queue = rayqueue.Queue(name=unique_name("jobs"), bootstrap_servers=env.servers)
    queue.put_nowait_batch(["a", "b", "c"])
    reject(queue, 3)
    page.goto(f"/queues/{queue.name}")
    delayed = page.locator(".key", has_text="Delayed")
    assert delayed.evaluate("key => getComputedStyle(key, '::before').backgroundColor") != "rgba(0, 0, 0, 0)"
    page.get_by_role("link", name="1", exact=True).click()
    expect(page.get_by_role("button", name="Copy as JSON")).to_be_visible()
    click(page, "Resend")
    click(page, "Resend dead letter")
    page.get_by_role("dialog", name="The dead letter was resent").get_by_role("link").click()
    expect(page.locator("td[data-title=Offset]")).to_have_text(["0", "2"])
    expect(stat(page, "Ready")).to_have_text("1")

    click(page, "Resend")
    click(page, "Resend dead letters")
    expect(page.get_by_text("No dead letters")).to_be_visible()
    assert queue.get_nowait_batch(queue.qsize()) == ["b", "a", "c"]
    queue.shutdown()
    env.admin.delete_queue(queue.name)


def test_opened_dead_letter_of_a_stage_is_resent_in_order(env, page):
    name = unique_name("embed")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(), env.topic(), name, env.topic())
    env.fill(stage.source, 2)
    stage.give_up(2)
    stage.report("stopped")
    for offset, outcome in ((1, "is not the oldest"), (0, "The dead letter was resent")):
        page.goto(f"/messages?topic={stage.dead_letter_topic}&record=0/{offset}")
        click(page, "Resend")
        click(page, "Resend dead letter")
        expect(page.get_by_text(outcome)).to_be_visible()
    assert [letter.offset for letter in env.admin.list_dead_letters(name)] == [1]


def test_open_transaction_is_found_from_its_topic_and_aborted(env, page):
    topic = env.topic()
    open_transaction(env, topic, HOSTILE)
    page.goto(f"/topics/{topic}")
    page.get_by_role("link", name="open transaction at 0").click()
    row = page.get_by_role("row").filter(has_text=HOSTILE)
    expect(row).to_contain_text(f"{topic} [0]")
    assert page.evaluate("window.attacked") is None

    click(page, "Abort")
    click(page, "Abort transaction")
    expect(page.get_by_text("No open transactions")).to_be_visible()
    assert env.admin.describe_transaction(HOSTILE).state == "CompleteAbort"


def test_failed_stage_shows_its_error(env, page):
    source, group = env.topic(), unique_name("stage")
    env.fill(source, 5)
    store_ended_stage({"bootstrap_servers": env.servers}, group, source, 2, target="vectors", error=HOSTILE)
    page.goto("/stages")
    cells = [group, "failed", source, "vectors", "0", "3", "2", "0", "0", UNKNOWN, UNKNOWN]
    expect(page.get_by_role("row").filter(has_text=group).get_by_role("cell")).to_have_text(cells)
    expect(page.get_by_text(HOSTILE)).to_be_visible()


def test_stage_page_shows_the_reason_the_workers_and_the_dead_letters(env, page):
    source, name = env.topic(), unique_name("embed")
    env.fill(source, 5)
    stage = StoredStage(
        {"bootstrap_servers": env.servers}, unique_name("group"), source, env.topic(), name, env.topic()
    )
    stage.give_up(2)
    with closing(
        OperationRunner({"bootstrap_servers": env.servers})
    ) as runner:  # A supervisor does this before it starts workers.
        runner.run(recount_letters, stage.group_id)
    take(env.consumer(source, group_id=stage.group_id, client_id="worker-0", enable_auto_commit=False), 1)
    page.goto(f"/stages?search={name}")
    page.get_by_role("row").get_by_role("link", name=name).click()
    stage.report("retrying", "The model server is down.", f"Traceback:\n{HOSTILE}")
    expect(stat(page, "State")).to_have_text("retrying")
    expect(page.get_by_text("is retrying. The model server is down.")).to_be_visible()
    expect(page.locator("pre.code")).to_contain_text(HOSTILE)
    expect(stat(page, "Lag")).to_have_text("3")
    expect(page.get_by_role("row").filter(has_text="worker-0")).to_contain_text(f"{source}-0")
    assert page.evaluate("Object.keys(Chart.instances).length") == 3

    click(page, "Resend")
    expect(page.get_by_text("nothing is added to its source")).to_be_visible()
    click(page, "Resend dead letters")
    expect(page.get_by_text("No dead letters")).to_be_visible()
    assert env.admin.describe_stage(name).is_resending


def test_stage_links_each_target_and_is_named_before_the_deletion_of_one(env, page):
    targets = [env.topic(), env.topic()]
    name = unique_name("route")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(), join_targets(targets), name)
    stage.update(report=StageReport("running"), activity=StageActivity(0.75, 12.5))
    page.goto(f"/stages?id={name}")
    expect(stat(page, "Busy")).to_have_text("75%")
    expect(page.get_by_text("mean batch size 12.5")).to_be_visible()
    page.get_by_role("link", name=targets[1], exact=True).click()
    click(page, "Delete")
    expect(page.get_by_role("dialog")).to_contain_text(name)
    stage.report("stopped")


def test_sink_warns_before_its_letters_are_resent(env, page):
    name = unique_name("index")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(), "", name, env.topic())
    env.fill(stage.source, 1)
    stage.give_up(1, keys={0: b"key"})
    stage.report("stopped")
    page.goto(f"/stages?id={name}")
    expect(page.get_by_text("and is a sink.")).to_be_visible()
    click(page, "Resend")
    expect(page.get_by_text("The stage is a sink")).to_be_visible()
    click(page, "Resend dead letters")
    expect(page.get_by_text("Resent 1 dead letter.")).to_be_visible()


@pytest.fixture
def lasting_reports(monkeypatch):
    monkeypatch.setattr(stages, "SUPERVISOR_TIMEOUT_MS", 3_600_000)


@pytest.mark.usefixtures("lasting_reports")
def test_page_of_a_file_source_lists_its_files_and_retries_them(env, page):
    name = unique_name("load")
    with closing(
        StoredSource({"bootstrap_servers": env.servers}, name, "/landing", env.topic(), env.topic())
    ) as source:
        failed = FileEntry("done", rows=10, failed_rows=(3,), error=HOSTILE)
        changed = FileEntry("changed", rows=5)
        source.store({"a.csv": FileEntry("waiting"), "b.csv": failed, "c.csv": changed, "d.csv": FileEntry("done")})
        source.commit(lag=1, failed_files=2)
        listings = []
        page.on("request", lambda request: "/api/stage/files?" in request.url and listings.append(request))
        page.clock.set_fixed_time(0)
        page.goto(f"/stages?search={name}")
        cells = page.get_by_role("row").filter(has_text=name).get_by_role("cell")
        expect(cells).to_contain_text(["running, 2 failed files", "/landing", "1 file"])
        page.get_by_role("link", name=name).click()
        rows = page.locator("section", has=page.get_by_role("heading", name="Files", exact=True)).locator("tbody tr")
        expect(rows.locator("code")).to_have_text(["b.csv", "c.csv", "a.csv"])
        expect(rows.first).to_contain_text(HOSTILE)
        expect(page.get_by_role("link", name="/landing")).to_have_count(0)
        expect(page.get_by_role("img", name="Lag in files")).to_be_visible()
        assert not re.search("batch|resen|catch up", page.get_by_role("main").inner_text(), re.IGNORECASE)

        source.store({"a.csv": FileEntry("done")})
        source.commit(lag=0, failed_files=2)
        expect(stat(page, "Lag")).to_have_text("0")
        assert len(listings) == 1
        page.clock.set_fixed_time(60)  # The pause between two lists has ended.
        expect(rows).to_have_count(2)

        rows.first.get_by_role("button", name="Retry").click()
        click(page, "Retry file")
        expect(rows.locator(".badge")).to_have_text(["changed", "waiting"])
        click(page, "Retry all")
        page.get_by_label("Rows to read").select_option("all")
        click(page, "Retry files")
        expect(rows.locator(".badge")).to_have_text(["waiting", "waiting"])
    assert [(file.path, file.rows) for file in env.admin.list_files(name)] == [("b.csv", 9), ("c.csv", 0)]


@pytest.mark.parametrize("is_repaired", [True, False])
def test_files_card_shows_the_outcome_of_a_retry_without_a_pause(env, page, is_repaired):
    name = unique_name("load")
    with closing(StoredSource({"bootstrap_servers": env.servers}, name, "/landing", env.topic())) as source:
        source.store({"a.csv": FileEntry("waiting", error="Row 2 does not fit.", has_stopped_source=True)})
        source.commit(lag=0, failed_files=1)
        page.clock.set_fixed_time(0)  # No pause ends.
        page.goto(f"/stages?id={name}")
        states = page.locator("section", has=page.get_by_role("heading", name="Files", exact=True)).locator(".badge")
        expect(states).to_have_text(["failed"])
        click(page, "Retry")
        click(page, "Retry file")
        expect(states).to_have_text(["waiting"])
        source.store({"a.csv": FileEntry("done" if is_repaired else "failed", retries=1)})
        source.commit(lag=0, failed_files=int(not is_repaired))
        expect(states).to_have_text([] if is_repaired else ["failed"])


def vertex(page, name: str):
    return page.locator(".vertex", has=page.get_by_text(name, exact=True))


@pytest.mark.usefixtures("lasting_reports")
def test_pipeline_is_drawn_from_its_sources_to_its_sink_and_follows_changes(open_page, tmp_path):
    config = CONFIG | {"group.initial.rebalance.delay.ms": 0}
    with InProcessCluster(tmp_path, config=config, console=True) as cluster, closing(Env(cluster)) as env:
        page = open_page(cluster)
        page.goto("/pipeline")
        expect(page.get_by_text("No pipelines yet")).to_be_visible()
        for topic in ("texts", "vectors", "dlq.embed", "unused"):
            env.admin.create_topic(topic)
        env.fill("texts", 5)
        settings = {"bootstrap_servers": env.servers}
        embed = StoredStage(settings, "embed", "texts", "vectors", dead_letter_topic="dlq.embed")
        StoredStage(settings, "index", "vectors", "")
        with (
            closing(StoredSource(settings, "load", "s3://landing/texts", "texts")) as load,
            closing(StoredSource(settings, "copy", "kafka://kafka:9092/texts", "texts")) as copy,
        ):
            load.commit(lag=3)
            copy.commit(lag=70)
            expect(vertex(page, "load")).to_have_text("File sourceloads3://landing/textsrunning0/slag 3 files")
            expect(vertex(page, "copy")).to_contain_text("lag 70")
            expect(vertex(page, "embed")).to_contain_text("lag 5")
            kinds = ["Kafka source", "File source", "Topic", "Stage", "Topic", "Sink", "Dead letters"]
            expect(page.locator(".vertex .kind")).to_have_text(kinds)
            lefts = [vertex(page, name).bounding_box()["x"] for name in ("load", "texts", "embed", "vectors", "index")]
            assert lefts == sorted(set(lefts))
            expect(vertex(page, "texts")).to_have_accessible_description(re.compile("From: copy, load To: embed"))

            # The focus stays on its node while the figures and the layout change.
            vertex(page, "texts").focus()
            page.keyboard.press("Tab")
            embed.report("failed", "The model is missing.")
            StoredStage(settings, f"other {HOSTILE}", "texts", "deleted")
            expect(vertex(page, "embed").locator(".badge")).to_have_text("failed")
            expect(vertex(page, "deleted").locator(".badge")).to_have_text("does not exist")
            expect(page.get_by_role("heading", level=2)).to_contain_text("Check deleted, embed.")
            assert page.evaluate("window.attacked") is None
            page.keyboard.press("Enter")
            expect(page.get_by_role("heading", level=1)).to_have_text("embed")
        page.close()


@pytest.mark.usefixtures("lasting_reports")
def test_four_stages_fit_a_laptop_and_waiting_letters_are_marked(open_page, tmp_path):
    with InProcessCluster(tmp_path, config=CONFIG, console=True) as cluster, closing(Env(cluster)) as env:
        topics = ["documents", "pages", "chunks", "embeddings", "classified-support-tickets"]
        for topic in (*topics, "dlq.embed"):
            env.admin.create_topic(topic)
        env.fill("chunks", 5)
        settings = {"bootstrap_servers": env.servers}
        StoredStage(settings, "parse", *topics[0:2])
        split = StoredStage(settings, "split", *topics[1:3])
        StoredStage(settings, "embed", *topics[2:4], dead_letter_topic="dlq.embed").give_up(3)
        StoredStage(settings, "classify", *topics[3:5])
        page = open_page(cluster, viewport={"width": 1366 - 15, "height": 768})  # A scroll bar takes 15 pixels.
        page.goto("/pipeline")
        expect(page.locator(".vertex")).to_have_count(10)
        expect(vertex(page, "embed").locator(".waiting")).to_have_text("3 letters")
        expect(page.locator(".vertex .waiting")).to_have_count(1)
        expect(page.get_by_role("heading", level=2)).to_contain_text("Check embed.")
        assert page.locator(".graph, .vertex strong").evaluate_all(
            "all => all.every(e => e.scrollWidth <= e.clientWidth && e.scrollHeight <= e.clientHeight)"
        )

        page.get_by_role("link", name="Overview").click()
        reminders = page.locator(".reminder")
        expect(reminders).to_have_text(["Waiting dead letters: 3 in stage embed"])
        split.update(report=StageReport("paused"))
        split.update(change=ControlChange("pages", is_paused=True))
        queue = rayqueue.Queue(name="jobs", **settings)
        queue.put("a")
        reject(queue, 1)
        expect(reminders).to_contain_text(["3 in stage embed, 1 in queue jobs", "Paused stages: split"])
        reminders.get_by_role("link", name="split").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("split")
        page.close()


# Returns the number of pairs of nodes that overlap, and of edges that run behind a node.
COUNT_COLLISIONS = """graph => {
  const nodes = [...graph.querySelectorAll(".vertex")];
  const covers = (node, x, y) =>
    x > node.offsetLeft + 1 && x < node.offsetLeft + node.offsetWidth - 1 &&
    y > node.offsetTop + 1 && y < node.offsetTop + node.offsetHeight - 1;
  let collisions = 0;
  for (const node of nodes) {
    const others = nodes.filter((other) => other !== node);
    collisions += others.filter((other) => covers(other, node.offsetLeft + 2, node.offsetTop + 2)).length;
  }
  for (const path of graph.querySelectorAll("path")) {
    for (const fraction of [0.25, 0.5, 0.75]) {
      const { x, y } = path.getPointAtLength(fraction * path.getTotalLength());
      collisions += nodes.filter((node) => covers(node, x, y)).length;
    }
  }
  return collisions;
}"""


def test_large_pipeline_with_cycles_and_long_names_stays_readable_on_a_phone(open_page, env):
    prefix = unique_name("long_name." * 9)
    settings = {"bootstrap_servers": env.servers}
    # The stages fan out as a tree. Later ones write back to its root, to their own source, or to one common topic.
    stored = []
    for number in range(30):
        source = f"{prefix}.{number // 3}"
        later_targets = [f"{prefix}.0", source, f"{prefix}.end"]
        target = f"{prefix}.{number + 1}" if number < 12 else later_targets[number % 3]
        group = f"{prefix}.stage{number}"
        stored.append(StoredStage(settings, group, source, target, dead_letter_topic=f"{prefix}.dlq"))
    stored.append(StoredStage(settings, f"{prefix}.apart", f"{prefix}.other", ""))
    page = open_page(env.cluster, viewport={"width": 375, "height": 800})
    page.goto(f"/pipeline?search={prefix}")
    expect(page.locator(".vertex.stage")).to_have_count(31)
    expect(page.locator(".graph")).to_have_count(2)
    assert [graph.evaluate(COUNT_COLLISIONS) for graph in page.locator(".graph").all()] == [0, 0]
    assert len(set(page.locator(".vertex strong").all_inner_texts())) == page.locator(".vertex").count()
    overflows = page.locator("html, .vertex").evaluate_all(
        "all => all.map(e => e.scrollWidth > e.clientWidth || (e.href && e.scrollHeight > e.clientHeight))"
    )
    assert not any(overflows)
    last = page.locator(".vertex", has_text=".end")
    last.focus()
    expect(last).to_be_in_viewport()
    page.get_by_label("Search stages and topics").fill(f"{prefix}.apart")
    expect(page.locator(".vertex")).to_have_count(2)
    for stage in stored:
        stage.report("stopped")  # Otherwise the deletion waits for the supervisor.
        env.admin.delete_stage(stage.group_id)


def test_only_a_tiered_topic_shows_its_tiered_storage(open_page, tmp_path):
    (tmp_path / "store").mkdir()
    config = CONFIG | {"remote.storage.uri": tmp_path / "store"}
    with InProcessCluster(tmp_path / "cluster", config=config, console=True) as cluster, closing(Env(cluster)) as env:
        local = env.topic()
        tiered = env.topic(config={"remote.storage.enable": True, "remote.log.copy.disable": True})
        env.fill(tiered, 3)
        page = open_page(cluster)
        page.goto(f"/topics/{tiered}")
        expect(page.get_by_text("Upload lag 3")).to_be_visible()
        click(page, "Tiered storage")
        expect(page.locator("tbody td").nth(3)).to_have_text("3")
        page.goto(f"/topics/{local}")
        expect(stat(page, "Records")).to_have_text("0")
        expect(page.get_by_text(re.compile("Tiered storage|Remote size"))).to_have_count(0)
