"""The code keeps every layout that a release has published. `test_rules.py` shows that these checks can fail."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

import rayqueue
from tests.formats import rules
from tests.formats.layouts import current_layouts, native_apis


@pytest.fixture(scope="module")
def layouts(releases) -> dict[str, str]:
    return current_layouts(rules.has_peers(rayqueue.__version__, releases))


@pytest.fixture(scope="module")
def releases() -> list[rules.PublishedRelease]:
    return rules.read_releases()


def test_published_layouts_are_kept(releases, layouts):
    assert [str(violation) for violation in rules.violations(releases, layouts)] == []


def test_new_layouts_are_listed_for_review(releases, layouts):
    listed = json.loads((rules.DIRECTORY / "unpublished.json").read_text())
    assert rules.unpublished(releases, layouts) == listed, "Run 'python -m tests.formats', and review the difference."


def test_released_version_has_published_all_layouts(releases, layouts):
    assert rules.layouts_to_publish(rayqueue.__version__, releases, layouts) == [], (
        "Run 'python -m tests.formats --publish' for a release. Between releases, the version must end with '.dev0'."
    )


def test_published_names_can_be_imported(releases):
    assert rules.broken_paths(rules.published_paths(releases)) == []


def test_no_further_api_key_is_shared():
    assert rules.shared_keys(native_apis()) == rules.SHARED_KEYS


def struct_types(info: Any) -> set[type]:
    """Returns the structs in a result of `msgspec.inspect.type_info`."""
    if isinstance(info, tuple):
        return set().union(*map(struct_types, info))
    if not isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        return set()
    own = {info.cls} if isinstance(info, msgspec.inspect.StructType) else set()
    return own | struct_types(msgspec.structs.astuple(info))


def test_every_struct_of_an_rpc_rejects_unknown_fields():
    infos = msgspec.inspect.multi_type_info([one for api in native_apis() for one in (api.request, api.response)])
    found = struct_types(infos)
    assert len(found) > len(native_apis())
    lenient = [
        one for one in found if not (one.__struct_config__.array_like and one.__struct_config__.forbid_unknown_fields)
    ]
    assert lenient == []
