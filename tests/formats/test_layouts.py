"""No RPC and no stored format changes without a new version."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from rayqueue.protocol.versions import ApiMessage, Since
from tests.formats.layouts import broken_promises, current_layouts, describe, native_apis, read_snapshot


def test_layouts_match_the_snapshot():
    snapshot, layouts = read_snapshot(), current_layouts()
    assert broken_promises(snapshot, layouts) == []
    assert layouts == snapshot["layouts"], (
        "A message or a stored format has changed. Run 'python -m tests.formats'. If a release has published the "
        "layout, first give the change a new version as docs/development/protocol.md describes."
    )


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


class Original(ApiMessage):
    name: str


class WithUnversionedField(Original):
    priority: int = 0


class WithVersionedField(Original):
    priority: Annotated[int, Since(2)] = 0


def test_only_a_field_with_a_new_version_keeps_a_published_layout():
    snapshot = {"layouts": {"request": describe(list[Original], 1)}, "published": ["request"], "published_level": 1}
    assert broken_promises(snapshot, {"request": describe(list[WithUnversionedField], 1)}) == ["request"]
    assert broken_promises(snapshot, {"request": describe(list[WithVersionedField], 1)}) == []
    assert describe(WithVersionedField, 2) == describe(WithUnversionedField, 2)


def test_new_record_needs_a_level_that_is_not_published():
    snapshot = {"layouts": {}, "published": [], "published_level": 1}
    assert broken_promises(snapshot, {"old": "level 1: ()", "new": "level 2: ()"}) == ["old"]
