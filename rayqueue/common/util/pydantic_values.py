"""The form in which a topic stores the values of Pydantic's special types.

| Annotation | Stored as |
|---|---|
| `SecretStr`, `SecretBytes`, `Secret[T]` | The secret itself |
| `RootModel[T]` | Its root |
| `Json[T]`, `Base64Str` and other encoded types | The encoded value, which Pydantic expects as its input |
| `AwareDatetime`, `NaiveDatetime`, `PastDate`, `ByteSize` | A `datetime`, a `date` or an `int` |
| Any other class that is a string in JSON, such as `EmailStr`, `HttpUrl` or `Path` | That string |

These functions receive only annotations of Pydantic's classes, so the user has imported Pydantic.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import GenericAlias
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import msgspec

from rayqueue.common.util.class_fields import Hint, class_fields, is_event_class, is_root_model, read_hint
from rayqueue.errors import SchemaMismatch

type Step = Callable[[Any], Any]

_ORDINARY_CLASSES = (bool, int, float, str, bytes, datetime, date, time, timedelta, Decimal, UUID, object, Any)


class StoredForm(NamedTuple):
    """The annotation of the stored values, and the function that converts a value other than None, if one is needed."""

    annotation: Any
    step: Step | None = None


def stored_form(annotation: Any, outer: tuple[Any, ...] = ()) -> StoredForm:
    """Replaces the special types in an annotation. For example, `list[SecretStr] | None` becomes `list[str] | None`.

    Args:
        annotation: The annotation of a field.
        outer: The types that contain this one. A type that contains itself is left as it is.
    """
    hint = read_hint(annotation)
    form = None if hint.type in outer else _special_form(hint, (*outer, hint.type))
    if form is None:
        return StoredForm(annotation)
    stored = Annotated[form.annotation, *hint.notes] if hint.notes else form.annotation
    return StoredForm(stored | None if hint.allows_none else stored, form.step)


def is_json_field(hint: Hint) -> bool:
    """Returns whether an annotation is Pydantic's `Json`, for which Pydantic parses the text itself."""
    pydantic = sys.modules.get("pydantic")
    if pydantic is None:
        return False
    return hint.type is pydantic.Json or any(isinstance(note, pydantic.Json) for note in hint.notes)


def _special_form(hint: Hint, outer: tuple[Any, ...]) -> StoredForm | None:
    pydantic = sys.modules["pydantic"]
    cls = hint.origin
    if is_json_field(hint):
        return StoredForm(str, partial(_to_json_text, _adapter(hint)))
    if cls is not str and any(getattr(note, "extension_name", "") == "arrow.json" for note in hint.notes):
        return StoredForm(hint.type, partial(_quote_string, stored_form(hint.type, outer[:-1]).step))
    if any(isinstance(note, pydantic.EncodedStr | pydantic.EncodedBytes) for note in hint.notes):
        return StoredForm(hint.type, _adapter(hint).dump_python)
    if not isinstance(cls, type) or cls in _ORDINARY_CLASSES or issubclass(cls, Enum) or is_event_class(cls):
        return None
    if hint.item is not None:
        item = stored_form(hint.item, outer)
        return StoredForm(GenericAlias(list, item.annotation), item.step and partial(_convert_items, item.step))
    if hint.entry is not None:
        key, item = (stored_form(part, outer) for part in hint.entry)
        step = (key.step or item.step) and partial(_convert_entries, key.step, item.step)
        return StoredForm(GenericAlias(dict, (key.annotation, item.annotation)), step)
    if is_root_model(cls):
        root = stored_form(class_fields(cls)[0].annotation, outer)
        return StoredForm(root.annotation, partial(_unwrap, cls, lambda model: model.root, root.step))
    if issubclass(cls, pydantic.Secret | pydantic.SecretStr | pydantic.SecretBytes):
        secret = stored_form(_secret_type(hint), outer)
        return StoredForm(secret.annotation, partial(_unwrap, cls, hint.origin.get_secret_value, secret.step))
    if cls is pydantic.NaiveDatetime:
        return StoredForm(Annotated[datetime, msgspec.Meta(tz=False)])
    return _form_in_json(hint)


def _to_json_text(adapter: Any, value: Any) -> str:
    """Returns the text for a `Json` field. Pydantic's text can differ from the value, for example in a secret."""
    cause = None
    try:
        text = adapter.dump_python(value, round_trip=True, by_alias=True)
        if adapter.validate_python(text) == value:
            return text
    except ValueError as error:
        cause = error
    raise SchemaMismatch(
        f"The value {value!r:.100} of a Json field would change in Pydantic's JSON text. Annotate the field with "
        "pa.json_() instead of Json."
    ) from cause


def _quote_string(step: Step | None, value: Any) -> Any:
    """A JSON column would take the string "12" for the text of a number."""
    value = _apply(step, value)
    return json.dumps(value, ensure_ascii=False) if isinstance(value, str) else value


def _convert_items(step: Step, items: Any) -> list[Any]:
    return [_apply(step, item) for item in items]


def _convert_entries(key_step: Step | None, item_step: Step | None, entries: Any) -> dict[Any, Any]:
    return {_apply(key_step, key): _apply(item_step, item) for key, item in entries.items()}


def _secret_type(hint: Hint) -> Any:
    """Returns `T` for `Secret[T]` and for its subclasses. `SecretStr` and `SecretBytes` have such a base too."""
    bases = map(read_hint, getattr(hint.origin, "__orig_bases__", ()))
    return next((one.arguments[0] for one in (hint, *bases) if one.arguments), Any)


def _form_in_json(hint: Hint) -> StoredForm | None:
    try:
        adapter = _adapter(hint)
        schema = adapter.json_schema(mode="serialization")
    except sys.modules["pydantic"].PydanticUserError:  # The model has `arbitrary_types_allowed`.
        return None
    if adapter.core_schema["type"] in ("datetime", "date"):
        return StoredForm(datetime if adapter.core_schema["type"] == "datetime" else date)
    stored = {"string": str, "integer": int}.get(str(schema.get("type")))
    if stored is None:
        return None
    # Pydantic does not validate a default, which can therefore have the stored type already.
    return StoredForm(stored, lambda value: value if type(value) is stored else adapter.dump_python(value, mode="json"))


def _adapter(hint: Hint) -> Any:
    return sys.modules["pydantic"].TypeAdapter(Annotated[hint.type, *hint.notes] if hint.notes else hint.type)


def _unwrap(cls: type, content_of: Step, step: Step | None, value: Any) -> Any:
    return _apply(step, content_of(value) if isinstance(value, cls) else value)


def _apply(step: Step | None, value: Any) -> Any:
    return value if step is None or value is None else step(value)
