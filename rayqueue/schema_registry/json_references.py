"""Resolves the `$ref` keywords of a JSON Schema, within the schema, its references and the official metaschemas."""

from __future__ import annotations

from typing import Any, NamedTuple
from urllib.parse import urljoin

import jsonschema_specifications
from referencing import Resource, Specification
from referencing.exceptions import Unresolvable
from referencing.jsonschema import DRAFT7, DRAFT201909, DRAFT202012, specification_with

from rayqueue.errors import InvalidSchema
from rayqueue.schema_registry.schemas import ResolvedSchema, parse_json_schema


class JsonSchema(NamedTuple):
    """A schema or a part of one, with what its `$ref` needs."""

    content: Any
    resolver: Any
    dialect: Specification[Any]

    @classmethod
    def parse(cls, schema: ResolvedSchema) -> JsonSchema:
        """Parses a schema. Raises `InvalidSchema` if it is invalid."""
        document, references = parse_json_schema(schema)
        root = _dialect(document, DRAFT7).create_resource(document)
        base, registry = root.id() or "", jsonschema_specifications.REGISTRY
        for name, reference in references.items():
            resource = _dialect(reference, DRAFT7).create_resource(reference)
            registry = registry.with_resources((uri, resource) for uri in (name, urljoin(base, name)))
        resolver = registry.with_resource(base, root).crawl().resolver(base)
        return cls(document, resolver, _dialect(document, DRAFT7))

    def check_targets(self) -> None:
        """Raises `InvalidSchema` if a `$ref` has no target."""
        _check_targets(self.dialect.create_resource(self.content), self.resolver)

    @property
    def keywords(self) -> dict[str, Any]:
        """The keywords that are in effect. Up to draft 7, a `$ref` replaces the keywords next to it."""
        if not isinstance(self.content, dict):
            return {}
        if "$ref" in self.content and self.dialect not in (DRAFT201909, DRAFT202012):
            return {"$ref": self.content["$ref"]}
        return self.content

    def child(self, content: Any) -> JsonSchema:
        """Returns a schema that is nested in this one."""
        if not isinstance(content, dict):
            return self._replace(content=content)
        return JsonSchema(content, self.resolver.in_subresource(self.dialect.create_resource(content)), self.dialect)

    def target(self, reference: str) -> JsonSchema:
        """Returns the schema that a `$ref` in this one names. Raises `Unresolvable` if there is none."""
        found = self.resolver.lookup(reference)
        document = found.resolver.lookup("").contents
        return JsonSchema(found.contents, found.resolver, _dialect(document, self.dialect))

    def branches(self, keyword: str) -> list[JsonSchema]:
        """Returns the schemas in `allOf`, `anyOf` or `oneOf`."""
        return [self.child(content) for content in self.keywords.get(keyword, ())]

    def conjuncts(self) -> list[JsonSchema]:
        """Returns the other schemas that a value must also match."""
        return [*self.branches("allOf"), *([self.target(self.keywords["$ref"])] if "$ref" in self.keywords else ())]


def _dialect(document: Any, default: Specification[Any]) -> Specification[Any]:
    name = document.get("$schema") if isinstance(document, dict) else None
    return default if name is None else specification_with(name, default=DRAFT7)


def _check_targets(resource: Resource[Any], resolver: Any) -> None:
    reference = resource.contents.get("$ref") if isinstance(resource.contents, dict) else None
    try:
        if reference is not None:
            resolver.lookup(reference)
    except Unresolvable as error:
        raise InvalidSchema(
            f"The JSON Schema has no target for the $ref {reference!r}. The registry opens no files or URLs, so "
            "register the other schema, and add a reference with that name."
        ) from error
    for part in resource.subresources():
        if isinstance(part.contents, dict):
            _check_targets(part, resolver.in_subresource(part))
