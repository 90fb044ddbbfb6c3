"""Resolves the `$ref` keywords of a JSON Schema, within the schema, its references and the official metaschemas."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import urljoin

import jsonschema_specifications
from referencing import Anchor, Specification
from referencing.exceptions import Unresolvable
from referencing.jsonschema import DRAFT4, DRAFT6, DRAFT7, DRAFT201909, DRAFT202012

from rayqueue.common.schemas import json_keywords
from rayqueue.common.schemas.names import check_name_length
from rayqueue.common.schemas.schemas import ResolvedSchema, parse_json_schema
from rayqueue.errors import InvalidSchema


def _tolerant(draft: Specification[Any]) -> Specification[Any]:
    """Returns a draft that also finds the subschemas and the anchors that are written as in other drafts."""

    def id_of(content: Any) -> str | None:
        identifier = draft.id_of(content) if _has_valid_identifiers(content) else None
        return None if identifier is None or identifier.startswith("#") else identifier

    def anchors_in(specification: Specification[Any], content: Any) -> Iterator[Any]:
        if isinstance(content, dict):
            yield from draft.anchors_in(content)
            for keyword in ("id", "$id"):
                if content.get(keyword, "").startswith("#"):
                    yield Anchor(content[keyword][1:], specification.create_resource(content))  # type: ignore[call-arg]

    return Specification(  # type: ignore[call-arg]
        name=draft.name,
        id_of=id_of,
        subresources_of=_subschemas,
        anchors_in=anchors_in,
        maybe_in_subresource=draft.maybe_in_subresource,
    )


def _has_valid_identifiers(content: Any) -> bool:
    """Returns False for some objects that only a `$ref` makes schemas, because `json_keywords` has not seen those."""
    return isinstance(content, dict) and all(isinstance(content.get(key, ""), str) for key in ("id", "$id"))


def _subschemas(content: Any) -> list[Any]:
    return [part for _, part in json_keywords.subschemas(content)] if isinstance(content, dict) else []


_DRAFTS = {
    "json-schema.org/draft-04/schema": _tolerant(DRAFT4),
    "json-schema.org/draft-06/schema": _tolerant(DRAFT6),
    "json-schema.org/draft/2019-09/schema": _tolerant(DRAFT201909),
    "json-schema.org/draft/2020-12/schema": _tolerant(DRAFT202012),
}
_DEFAULT_DRAFT = _tolerant(DRAFT7)


class JsonSchema(NamedTuple):
    """A schema or a part of one, with what its `$ref` needs."""

    content: Any
    resolver: Any
    dialect: Specification[Any]

    @classmethod
    def parse(cls, schema: ResolvedSchema) -> JsonSchema:
        """Parses a schema. Raises `InvalidSchema` if it is invalid."""
        document, references = parse_json_schema(schema)
        root = _dialect(document, _DEFAULT_DRAFT).create_resource(document)
        base = root.id() or ""
        registry = jsonschema_specifications.REGISTRY
        try:
            for name, reference in references.items():
                resource = _dialect(reference, _DEFAULT_DRAFT).create_resource(reference)
                uris = (check_name_length(name), urljoin(base, name))
                registry = registry.with_resources((uri, resource) for uri in uris)
            resolver = registry.with_resource(base, root).crawl().resolver(base)
        except ValueError as error:
            raise InvalidSchema(f"The JSON Schema has an invalid URI: {error}") from error
        return cls(document, resolver, _dialect(document, _DEFAULT_DRAFT))

    def find_flaws(self) -> Iterator[str]:
        """Yields each `$ref` without a target, and each malformed definition, among the parts that are in use."""
        pending = [self]
        visited = set()
        while pending:
            schema = pending.pop()
            if id(schema.content) in visited:
                continue
            visited.add(id(schema.content))
            keywords = schema.keywords
            if json_keywords.ERROR in keywords:
                yield f"The JSON Schema is invalid: {keywords[json_keywords.ERROR]}"
            if (target := schema.find_target(keywords.get("$ref"))) is not None:
                pending.append(target)
            elif "$ref" in keywords:
                yield (
                    f"The JSON Schema has no target for the $ref {keywords['$ref']!r}. The registry opens no files or "
                    "URLs, so register the other schema, and add a reference with that name."
                )
            for keyword, part in json_keywords.subschemas(keywords):
                if keyword not in json_keywords.DEFINITIONS:
                    pending.append(schema.child(part))

    @property
    def is_modern(self) -> bool:
        """Whether the schema follows draft 2019-09 or a later one."""
        return self.dialect.name in (DRAFT201909.name, DRAFT202012.name)

    @property
    def keywords(self) -> dict[str, Any]:
        """The keywords that are in effect. Up to draft 7, a `$ref` replaces the keywords next to it."""
        if not isinstance(self.content, dict):
            return {}
        if "$ref" in self.content and not self.is_modern:
            return {"$ref": self.content["$ref"]}
        return self.content

    def child(self, content: Any) -> JsonSchema:
        """Returns a schema that is nested in this one."""
        if not isinstance(content, dict):
            return self._replace(content=content)
        return JsonSchema(content, self.resolver.in_subresource(self.dialect.create_resource(content)), self.dialect)

    def target(self, reference: str) -> JsonSchema:
        """Returns the schema that a `$ref` in this one names. Raises `Unresolvable` if there is none."""
        try:
            found = self._look_up(reference)
            document = found.resolver.lookup("").contents
        except (AttributeError, LookupError, TypeError, ValueError) as error:  # The pointer leads into other data.
            raise Unresolvable(reference) from error
        return JsonSchema(found.contents, found.resolver, _dialect(document, self.dialect))

    def _look_up(self, reference: str) -> Any:
        try:
            return self.resolver.lookup(reference)
        except Unresolvable:  # Confluent's registry also finds the members of `definitions` under their newer name.
            return self.resolver.lookup(reference.replace("#/$defs/", "#/definitions/"))

    def find_target(self, reference: Any) -> JsonSchema | None:
        """Works like `target`, but returns None if there is none, or if the argument is no string."""
        try:
            return self.target(reference) if isinstance(reference, str) else None
        except Unresolvable:
            return None

    def branches(self, keyword: str) -> list[JsonSchema]:
        """Returns the schemas in `allOf`, `anyOf` or `oneOf`."""
        return [self.child(content) for content in self.keywords.get(keyword, ())]

    def conjuncts(self) -> list[JsonSchema]:
        """Returns the other schemas that a value must also match."""
        target = self.find_target(self.keywords.get("$ref"))
        return self.branches("allOf") if target is None else [*self.branches("allOf"), target]


def _dialect(document: Any, default: Specification[Any]) -> Specification[Any]:
    uri = document.get("$schema") if isinstance(document, dict) else None
    return _DRAFTS.get(uri.partition("://")[2].rstrip("#"), _DEFAULT_DRAFT) if isinstance(uri, str) else default
