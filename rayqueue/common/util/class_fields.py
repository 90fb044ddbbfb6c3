"""The fields of dataclasses, Pydantic models, msgspec structs and `TypedDict` classes, in one form.

This module never imports Pydantic. It recognizes Pydantic's classes by their attributes.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Mapping, MutableSequence, MutableSet, Sequence, Set
from types import NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, NotRequired, ReadOnly, Required, TypeVar, Union

import msgspec

CLASS_KINDS = "a dataclass, a Pydantic model, a msgspec.Struct or a TypedDict"
# The classes whose values are lists in a topic.
LIST_CLASSES = (list, tuple, set, frozenset, Sequence, MutableSequence, Set, MutableSet)


class ClassField(NamedTuple):
    """One field of a class.

    Attributes:
        name: The name of the attribute, which is also the name of the column.
        alias: The name that the class's library expects in JSON.
        annotation: The type, with its constraints in `Annotated`.
        has_default: Whether an instance can be created without a value.
        may_be_absent: Whether an instance can lack a value, as with `NotRequired` and `msgspec.UNSET`.
        is_excluded: Whether the class forbids serializing the field.
    """

    name: str
    alias: str
    annotation: Any
    has_default: bool
    may_be_absent: bool = False
    is_excluded: bool = False


class Hint(NamedTuple):
    """An annotation without its wrappers.

    For example, `Annotated[list[int] | None, Meta(max_length=3)]` has the type `list[int]` and one note.

    Attributes:
        type: The remaining type. It is a union only if it has several alternatives besides None.
        notes: The metadata of `Annotated`, with that of the outermost one first.
    """

    type: Any
    notes: tuple[Any, ...] = ()
    allows_none: bool = False
    allows_unset: bool = False

    @property
    def origin(self) -> Any:
        """The type without its arguments."""
        return typing.get_origin(self.type) or self.type

    @property
    def arguments(self) -> tuple[Any, ...]:
        return typing.get_args(self.type)

    @property
    def item(self) -> Any:
        """The annotation of the items of a list, a set or a `tuple[T, ...]`, or None for any other type."""
        repeats_one_type = self.arguments[1:] == ((...,) if self.origin is tuple else ())
        return self.arguments[0] if self.origin in LIST_CLASSES and self.arguments and repeats_one_type else None

    @property
    def entry(self) -> tuple[Any, ...] | None:
        """The annotations of the keys and the values of a dict, or None for any other type."""
        return self.arguments if self.origin in (dict, Mapping) and len(self.arguments) == 2 else None


def read_hint(annotation: Any) -> Hint:
    """Removes `Annotated`, `Optional`, `NewType`, qualifiers and type aliases from the outside of an annotation."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Annotated:
        inner = read_hint(arguments[0])
        # Pydantic's `Field` keeps its constraints in a separate list.
        fields = [note for note in arguments[1:] if type(note).__name__ == "FieldInfo"]
        constraints = [constraint for field in fields for constraint in field.metadata]
        notes = [note for note in arguments[1:] if type(note).__name__ != "FieldInfo"]
        return inner._replace(notes=(*notes, *constraints, *inner.notes))
    if origin in (Required, NotRequired, ReadOnly, Final):
        return read_hint(arguments[0])
    if isinstance(annotation, typing.NewType):
        return read_hint(annotation.__supertype__)
    if type(alias := origin or annotation).__name__ == "TypeAliasType":  # typing_extensions defines a second one.
        return read_hint(_substitute(alias.__value__, dict(zip(alias.__type_params__, arguments, strict=False))))
    if origin is Union:
        return _read_union(arguments)
    if origin is Literal:
        return Hint(annotation, allows_none=None in arguments)
    return Hint(annotation, allows_none=annotation is Any or annotation is object or annotation is NoneType)


def _read_union(arguments: tuple[Any, ...]) -> Hint:
    types = [argument for argument in arguments if argument not in (NoneType, msgspec.UnsetType)]
    hints = list(map(read_hint, types))
    if len(hints) == 1:
        hint = hints[0]
    elif hints and all(one.origin is Literal for one in hints):
        hint = Hint(Literal[tuple(value for one in hints for value in one.arguments)])
    else:
        hint = Hint(Union[arguments])  # noqa: UP007
    return hint._replace(
        allows_none=NoneType in arguments or any(one.allows_none for one in hints),
        allows_unset=msgspec.UnsetType in arguments or any(one.allows_unset for one in hints),
    )


def is_pydantic(cls: Any) -> bool:
    """Returns whether a class is a model or a dataclass of Pydantic."""
    return isinstance(cls, type) and hasattr(cls, "__pydantic_fields__")


def is_root_model(cls: Any) -> bool:
    """Returns whether a class is a `pydantic.RootModel`, which stands for the value of its only field."""
    return is_pydantic(cls) and getattr(cls, "__pydantic_root_model__", False)


def is_event_class(kind: Any) -> bool:
    """Returns whether `class_fields` accepts a type. A generic class can have arguments, as in `Page[Order]`."""
    cls = typing.get_origin(kind) or kind
    if not isinstance(cls, type) or is_root_model(cls):
        return False
    return dataclasses.is_dataclass(cls) or is_pydantic(cls) or issubclass(cls, msgspec.Struct) or _is_typed_dict(cls)


def _is_typed_dict(cls: type) -> bool:
    # `typing.is_typeddict` does not recognize the class of typing_extensions.
    return issubclass(cls, dict) and hasattr(cls, "__required_keys__")


def class_fields(kind: Any) -> list[ClassField]:
    """Returns the fields of a class, in the order of their declaration.

    Raises:
        NameError: An annotation has a name that is not defined.
    """
    cls = typing.get_origin(kind) or kind
    fields = _pydantic_fields(cls) if is_pydantic(cls) else _annotated_fields(cls)
    values = _type_arguments(kind)
    return [field._replace(annotation=_substitute(field.annotation, values)) for field in fields]


def _pydantic_fields(cls: Any) -> list[ClassField]:
    if not cls.__pydantic_complete__ and hasattr(cls, "model_rebuild"):
        cls.model_rebuild()  # An annotation names a class that was defined later.
    return [
        ClassField(
            name,
            info.validation_alias if isinstance(info.validation_alias, str) else name,
            info.rebuild_annotation(),
            not info.is_required(),
            is_excluded=info.exclude is True,
        )
        for name, info in cls.__pydantic_fields__.items()
        if not info.init_var
    ]


def _annotated_fields(cls: Any) -> list[ClassField]:
    hints = typing.get_type_hints(cls, include_extras=True)
    if issubclass(cls, msgspec.Struct):
        return [
            ClassField(one.name, one.encode_name, hints[one.name], not one.required, one.default is msgspec.UNSET)
            for one in msgspec.structs.fields(cls)
        ]
    if dataclasses.is_dataclass(cls):
        missing = dataclasses.MISSING
        return [
            ClassField(one.name, one.name, hints[one.name], one.default is not missing or callable(one.default_factory))
            for one in dataclasses.fields(cls)
        ]
    optional = {name for name, hint in hints.items() if _is_optional_key(hint, name in cls.__optional_keys__)}
    return [ClassField(name, name, hint, name in optional, name in optional) for name, hint in hints.items()]


def _is_optional_key(annotation: Any, default: bool) -> bool:
    """Python does not see `NotRequired` in a module with `from __future__ import annotations`."""
    origin = typing.get_origin(annotation)
    if origin in (Annotated, ReadOnly):
        return _is_optional_key(typing.get_args(annotation)[0], default)
    return origin is NotRequired or (default and origin is not Required)


def _type_arguments(kind: Any) -> dict[Any, Any]:
    """Returns the values of the type variables of a class and of its bases."""
    cls = typing.get_origin(kind) or kind
    values = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(kind), strict=False))
    for base in filter(is_event_class, vars(cls).get("__orig_bases__", cls.__bases__)):
        values = _type_arguments(_substitute(base, values)) | values
    return values


def _substitute(annotation: Any, values: dict[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return values.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ()) if typing.get_origin(annotation) else ()
    return annotation[tuple(values.get(one, one) for one in parameters)] if parameters and values else annotation
