"""Each rule of the format freeze rejects the change that it exists for, and accepts the compatible form of it."""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
import pytest

from rayqueue import errors
from rayqueue.client.queue.handle import QueueHandle
from rayqueue.common.format.tiered import parquet_columns
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol import share
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.versions import ApiMessage, Since
from rayqueue.pipelines.stages.spec import StageSpec
from tests.formats import describe, rules
from tests.formats.__main__ import refresh
from tests.formats.layouts import current_layouts, native_apis
from tests.formats.rules import PublishedRelease, Rule

Pairs = Iterable[tuple[str, str]]
NAME = ("name", str)


def broken_rules(published: Pairs, current: Pairs, rpc_version: int = 1) -> set[Rule]:
    release = PublishedRelease("1.0.0", feature_level=1, rpc_version=rpc_version, layouts=dict(published))
    return {violation.rule for violation in rules.violations([release], dict(current))}


def struct(*fields: Any, **options: Any) -> type[msgspec.Struct]:
    return msgspec.defstruct("Example", fields, module=__name__, **options)


def dataclass(*fields: Any, module: str = __name__) -> type:
    kind = dataclasses.make_dataclass("Example", fields)
    kind.__module__ = module
    return kind


# Messages and stored records


def request(*fields: Any) -> Pairs:
    message = list[struct(*fields, bases=(ApiMessage,))]
    return [(f"request 1 Echo, version {version}", describe.encoding(message, version)) for version in (1, 2)]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ([NAME, ("size", int)], set()),
        ([NAME, ("size", int), ("priority", Annotated[int, Since(2)], 0)], set()),
        ([NAME, ("size", int), ("priority", int, 0)], {Rule.CHANGED}),
        ([NAME, ("size", float)], {Rule.CHANGED}),
        ([("size", int), NAME], {Rule.CHANGED}),
        ([NAME], {Rule.CHANGED}),
    ],
)
def test_message_changes_only_by_a_field_with_a_new_version(fields, expected):
    assert broken_rules(request(NAME, ("size", int))[:1], request(*fields)) == expected


def test_only_the_versions_before_that_of_the_previous_release_can_be_removed():
    published = request(NAME, ("priority", Annotated[int, Since(2)], 0))
    unmarked = request(NAME, ("priority", int, 0))
    assert broken_rules(published, unmarked[1:], rpc_version=2) == set()
    assert broken_rules(published, unmarked, rpc_version=2) == {Rule.CHANGED}
    assert broken_rules(published, request(NAME)[1:], rpc_version=2) == {Rule.CHANGED}
    assert broken_rules(published, [], rpc_version=2) == {Rule.REMOVED}


def test_default_that_an_older_peer_relies_on_is_frozen():
    published, changed = (request(NAME, ("priority", Annotated[int, Since(2)], default)) for default in (0, 1))
    assert broken_rules(published, changed) == {Rule.CHANGED}


@pytest.mark.parametrize(
    "changed",
    [
        struct(("size", int, 1)),
        struct(("size", int)),
        struct(("size", int, 0), tag=1),
        struct(("size", int, 0), array_like=True),
        struct(("size", int, 0), omit_defaults=True),
        struct(("size", int, 0), forbid_unknown_fields=True),
        struct(("size", int, 0), rename="upper"),
    ],
)
def test_defaults_and_options_of_a_stored_struct_are_frozen(changed):
    published = describe.encoding(struct(("size", int, 0)))
    assert broken_rules([("file", published)], [("file", describe.encoding(changed))]) == {Rule.CHANGED}


def test_members_of_an_enum_cannot_exchange_their_values():
    published, changed = (describe.encoding(enum.IntEnum("State", names)) for names in ("OPEN DONE", "DONE OPEN"))
    assert broken_rules([("state", published)], [("state", changed)]) == {Rule.CHANGED}


def test_published_layout_cannot_be_removed_or_renamed():
    assert broken_rules([("file", "()")], []) == {Rule.REMOVED}
    assert broken_rules([("file, version 1", "()")], [("file, version 2", "()")]) == {Rule.REMOVED}


def test_new_record_needs_a_level_that_is_not_published():
    assert broken_rules([], [("record", "level 1: ()")]) == {Rule.OLD_LEVEL}
    assert broken_rules([], [("record", "level 2: ()")]) == set()


def test_release_that_needs_a_shutdown_keeps_only_its_stored_layouts_frozen():
    outdated = [PublishedRelease("0.2.0", 1, 1, {"record": "level 1: ()"})]
    assert rules.violations(outdated, {"record": "level 1: ()", "new record": "level 1: ()"}) == []
    assert rules.violations(outdated, {"record": "level 1: (int)"}) == [("record", Rule.CHANGED)]
    assert (rules.has_peers("1.0.0.dev0", outdated), rules.has_peers("1.0.0", outdated)) == (False, True)


def test_only_a_level_that_every_cluster_has_reached_can_be_omitted():
    lowest = THIS_RELEASE.min_level
    assert broken_rules([("record", f"level {lowest}: ()")], [("record", "level 1: ()")]) == set()
    assert broken_rules([("record", f"level {lowest}: ()")], [("record", "level 1: (int)")]) == {Rule.CHANGED}
    assert broken_rules([("record", f"level {lowest + 1}: ()")], [("record", "level 1: ()")]) == {Rule.CHANGED}


def test_new_rpc_needs_a_version_that_is_not_published():
    assert broken_rules([], request(NAME)) == {Rule.OLD_RPC_VERSION}
    assert broken_rules([], request(NAME)[1:]) == set()


def test_release_that_needs_a_shutdown_does_not_restrict_the_versions_of_rpcs():
    release = PublishedRelease("0.8.0", feature_level=5, rpc_version=7, layouts={})
    assert rules.violations([release], dict(request(NAME))) == []


def test_further_rpc_with_an_existing_key_is_found():
    for key in (10_400, 10_500):
        assert "Another" in rules.shared_keys([*native_apis(), Api(key, "Another", Empty, Empty)])[key]


# Classes whose fields are identified by name

BY_NAME: dict[str, Callable[..., Pairs]] = {
    "lenient JSON": lambda *fields: describe.lenient_json("progress", struct(*fields)),
    "plain struct": lambda *fields: describe.plain_classes([struct(*fields)]),
    "plain array": lambda *fields: describe.plain_classes([struct(*fields, array_like=True)]),
    "plain dataclass": lambda *fields: describe.plain_classes([dataclass(*fields)]),
    "nested plain data": lambda *fields: describe.plain_classes(
        [msgspec.defstruct("Outer", [("all", list[dataclass(*fields)] | None)], module=__name__)]
    ),
    "plain pickle": lambda *fields: describe.plain_pickle(dataclass(*fields)),
}


@pytest.mark.parametrize("kind", BY_NAME)
def test_class_changes_only_by_a_field_with_a_default(kind):
    layouts = BY_NAME[kind]
    assert broken_rules(layouts(NAME), layouts(NAME, ("size", int, 0))) == set()
    assert broken_rules(layouts(NAME), layouts(NAME, ("size", int))) == {Rule.NO_DEFAULT}
    assert broken_rules(layouts(NAME), layouts(("name", bytes))) == {Rule.CHANGED}
    assert broken_rules(layouts(NAME), layouts(("title", str, ""))) == {Rule.REMOVED}


def test_default_that_json_omits_is_frozen():
    layouts = BY_NAME["lenient JSON"]
    assert broken_rules(layouts(("size", int, 0)), layouts(("size", int, 1))) == {Rule.CHANGED}


def test_default_factory_is_a_default_only_for_plain_data():
    for kind, expected in (("plain dataclass", set()), ("plain pickle", {Rule.NO_DEFAULT})):
        layouts = BY_NAME[kind]
        assert (
            broken_rules(layouts(NAME), layouts(NAME, ("tags", list, dataclasses.field(default_factory=list))))
            == expected
        )


class Policy(NamedTuple):
    retries: int


def test_plain_pickle_cannot_contain_a_class_that_the_previous_release_lacks():
    layouts = BY_NAME["plain pickle"]
    assert broken_rules(layouts(NAME), layouts(NAME, ("policy", Policy | None, None))) == {Rule.UNKNOWN_CLASS}


def test_published_class_can_move_unless_it_is_pickled():
    before, after = (dataclass(NAME, module=module) for module in ("tests.before", "tests.after"))
    assert broken_rules(describe.plain_classes([before]), describe.plain_classes([after])) == set()
    assert broken_rules(describe.plain_pickle(before), describe.plain_pickle(after)) == {Rule.REMOVED}


def test_path_that_is_missing_is_found():
    broken = ["rayqueue.errors:Missing", "rayqueue.missing:Voter"]
    assert rules.broken_paths([*broken, "rayqueue.common.metadata.voter:Voter"]) == broken


# Changes of the real code


def test_changes_of_the_code_reach_the_rules(monkeypatch):
    monkeypatch.setattr(errors.ConfigError, "code", 41)
    monkeypatch.setattr(share, "DEAD_LETTER_TOPIC", "source")
    monkeypatch.setattr(parquet_columns, "_FIRST_RAW_FIELD_ID", 5)
    monkeypatch.setattr(StageSpec, "transactional_id", lambda spec, slot: spec.group_id)
    monkeypatch.delattr(StageStatus, "is_blocked")
    get_state = QueueHandle.__getstate__
    monkeypatch.setattr(QueueHandle, "__getstate__", lambda self: get_state(self) | {"added": 0})
    assert set(rules.violations(rules.read_releases(), current_layouts())) >= {
        ("error rayqueue.errors:ConfigError", Rule.CHANGED),
        ("header: DEAD_LETTER_TOPIC", Rule.CHANGED),
        ("object store, version 1: typed Parquet columns", Rule.CHANGED),
        ("transactional id of a stage's worker", Rule.CHANGED),
        ("pickle rayqueue.common.health.stages:StageStatus, field is_blocked", Rule.CHANGED),
        ("pickle rayqueue.client.queue.handle:QueueHandle, field added", Rule.NO_DEFAULT),
    }


# Releases and the command


@pytest.mark.parametrize(
    ("version", "expected"),
    [("0.3.0", ["new"]), ("0.3.0.post1", ["new"]), ("0.3.0+local", ["new"]), ("0.3.0.dev0", []), ("0.3.0rc1", [])],
)
def test_only_a_released_version_must_publish_its_layouts(version, expected):
    releases = [PublishedRelease("0.2.0", 1, 1, {"old": "()"})]
    assert rules.layouts_to_publish(version, releases, {"old": "()", "new": "()"}) == expected


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.rglob("*.json")}


@pytest.fixture
def digests(tmp_path: Path) -> dict[str, str]:
    """Publishes release 1.0.0 with one layout in `tmp_path`, and returns the digest of its file."""
    (tmp_path / "published").mkdir()
    refresh(tmp_path, {}, PublishedRelease("1.0.0", 1, 1, {"old": "()"}), publish=True)
    return {"1.0.0": rules.digest(files_in(tmp_path)["1.0.0.json"])}


@pytest.mark.parametrize("publish", [False, True])
@pytest.mark.parametrize("layouts", [{"old": "(size: int)"}, {"renamed": "()"}])
def test_refresh_does_not_accept_a_broken_promise(tmp_path, digests, layouts, publish):
    before = files_in(tmp_path)
    with pytest.raises(SystemExit):
        refresh(tmp_path, digests, PublishedRelease("1.1.0", 1, 1, layouts), publish)
    assert files_in(tmp_path) == before


def test_new_layout_is_listed_until_a_release_publishes_it(tmp_path, digests, capsys):
    layouts, first = {"old": "()", "new": "()"}, files_in(tmp_path)["1.0.0.json"]
    refresh(tmp_path, digests, PublishedRelease("1.1.0.dev0", 1, 1, layouts), publish=False)
    assert json.loads(files_in(tmp_path)["unpublished.json"]) == {"new": "()"}

    refresh(tmp_path, digests, PublishedRelease("1.1.0", 1, 1, layouts), publish=True)
    files = files_in(tmp_path)
    assert (files["1.0.0.json"], json.loads(files["unpublished.json"])) == (first, {})
    digests["1.1.0"] = rules.digest(files["1.1.0.json"])
    assert digests["1.1.0"] in capsys.readouterr().out
    assert rules.violations(rules.read_releases(tmp_path, digests), {"old": "()"}) == [("new", Rule.REMOVED)]


@pytest.mark.parametrize("version", ["1.0.0", "1.1.0.dev0"])
def test_only_a_new_release_can_be_published(tmp_path, digests, version):
    before = files_in(tmp_path)
    with pytest.raises(SystemExit):
        refresh(tmp_path, digests, PublishedRelease(version, 1, 1, {"old": "()", "new": "()"}), publish=True)
    assert files_in(tmp_path) == before


@pytest.mark.parametrize(
    "alter",
    [
        lambda path: path.write_text(path.read_text().replace("()", "(size: int)")),
        lambda path: path.with_stem("1.1.0").write_text(path.read_text()),
        Path.unlink,
    ],
    ids=["edited", "added", "deleted"],
)
def test_altered_file_of_a_release_is_rejected(tmp_path, digests, alter):
    alter(tmp_path / "published" / "1.0.0.json")
    with pytest.raises(rules.AlteredRelease):
        rules.read_releases(tmp_path, digests)
