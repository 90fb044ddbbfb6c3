"""The schemas of tiered topics."""

from contextlib import closing

import pytest

from rayqueue import errors
from rayqueue.server.tiering import subjects
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.tiered_sites import TOPIC, TieredSite, create, upload
from tests.server.schema_registry.support import Rest, record, reference
from tests.support.env import TIMEOUT, Env
from tests.support.tiering_support import SETTINGS, TIERED


def listing(rest: Rest) -> dict[tuple[str, int], int]:
    return {(one["subject"], one["version"]): one["id"] for one in rest.get("/schemas?deleted=true")}


@pytest.mark.slow
def test_restore_keeps_the_ids_that_the_records_of_a_topic_can_have(tmp_path, monkeypatch):
    monkeypatch.setattr(subjects, "MAX_REQUEST_VERSIONS", 2)
    store = tmp_path / "store"
    config = SETTINGS | {"remote.storage.uri": store}
    with InProcessCluster(tmp_path / "old", config=config) as cluster, closing(Env(cluster)) as env:
        rest = Rest(cluster.schema_registry_url)
        rest.register("unrelated-value", record("Unrelated"))
        rest.register("parts-value", record("Part"))
        rest.register("shop.Shared", record("shop.Shared"))
        for topic in ("orders", "plain"):
            env.admin.create_topic(topic, partitions=1, config=TIERED)
        for optional in ([], ["note"]):
            rest.register("orders-value", record("Order", *optional, part="Part"), **reference("Part", "parts-value"))
        rest.ok("DELETE", "/subjects/orders-value/versions/1")
        rest.ok("PUT", "/config/orders-value", {"compatibility": "FULL"})
        expected = {key: schema_id for key, schema_id in listing(rest).items() if key[0] != "unrelated-value"}
        env.fill("orders", 1)
        wait_until(lambda: env.partition("orders").tiered_offset == 1)
        wait_until(lambda: list(store.glob("plain-*/subjects/*.json")))
    (directory,) = store.glob("orders-*")

    with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(Env(cluster)) as env:
        rest = Rest(cluster.schema_registry_url)
        restored = env.admin.restore_topic("sales", directory)

        assert restored.subjects == ["parts-value", "sales-value", "shop.Shared"]
        assert listing(rest) == {(name.replace("orders", "sales"), n): one for (name, n), one in expected.items()}
        assert rest.get("/subjects/sales-value/versions") == [2]
        assert rest.get("/config/sales-value") == {"compatibilityLevel": "FULL"}
        assert rest.register("new-value", record("New")) > max(expected.values())
        env.admin.delete_topic("sales")
        wait_until(lambda: not directory.exists())

    with InProcessCluster(tmp_path / "used", config=config) as cluster, closing(Env(cluster)) as env:
        rest = Rest(cluster.schema_registry_url)
        used = {(f"{name}-value", 1): rest.register(f"{name}-value", record(name)) for name in "ABC"}
        descriptors = set(store.glob("plain-*/topic/*"))

        with pytest.raises(errors.SchemaConflict):
            env.admin.restore_topic("plain")

        assert set(store.glob("plain-*/topic/*")) == descriptors  # The old cluster is not fenced.
        assert env.admin.restore_topic("plain", schemas=False).subjects == []
        assert listing(rest) == used
        [skipped] = store.glob("plain-*/skipped-subjects/*")
        assert b"shop.Shared" in skipped.read_bytes()
        env.admin.delete_topic("plain")
        wait_until(lambda: not any(store.glob("plain-*")))


@pytest.mark.slow
@pytest.mark.parametrize("has_own_subject", [False, True])
def test_restored_cluster_does_not_reuse_the_id_in_a_copied_record(tmp_path, has_own_subject):
    config = SETTINGS | {"remote.storage.uri": tmp_path / "store"}
    with InProcessCluster(tmp_path / "old", config=config) as cluster, closing(Env(cluster)) as env:
        rest = Rest(cluster.schema_registry_url)
        env.admin.create_topic("copies", partitions=1, config=TIERED)
        if has_own_subject:
            rest.register("copies-value", record("Own"))
            wait_until(lambda: list(tmp_path.glob("store/copies-*/subjects/*.json")))
        copied_id = rest.register("orders-value", record("Order"))
        env.default_producer.produce("copies", b"\0" + copied_id.to_bytes(4)).result(TIMEOUT)
        wait_until(lambda: env.partition("copies").tiered_offset == 1)

    with InProcessCluster(tmp_path / "new", config=config) as cluster, closing(Env(cluster)) as env:
        env.admin.restore_topic("copies")

        assert Rest(cluster.schema_registry_url).register("new-value", record("New")) > copied_id


@pytest.mark.slow
def test_stored_schemas_return_to_the_cut_of_a_backup_and_continue(tmp_path):
    site = TieredSite(tmp_path)
    subject = f"{TOPIC}-value"
    with site.run(is_lost=True) as old:
        create(old, TIERED, 0)
        old.admin.create_backup()
        Rest(old.cluster.schema_registry_url).register(subject, record("Undone"))
        upload(old, 100)
    with site.run(restore="force") as new:
        schema_id = Rest(new.cluster.schema_registry_url).register(subject, record("Kept"))
        upload(new, 1)
    with InProcessCluster(site.root / "other", config=SETTINGS) as cluster, closing(Env(cluster)) as other:
        other.admin.restore_topic(TOPIC, str(site.history))
        assert other.read_numbers(TOPIC) == [0, 1]
        assert listing(Rest(cluster.schema_registry_url)) == {(subject, 1): schema_id}
