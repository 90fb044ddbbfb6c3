"""The API behind the Subjects page. The brokers decide which subjects a visitor may read."""

from __future__ import annotations

from operator import attrgetter

import msgspec
from aiohttp import web

from rayqueue.client.admin.subjects import SubjectSummary
from rayqueue.console.http import json_response, read_query
from rayqueue.console.listing import Listing, page_of, sort_rows
from rayqueue.console.visitor import VISITOR, requires

_COLUMNS = {name: attrgetter(name) for name in SubjectSummary.__dataclass_fields__}

routes = web.RouteTableDef()


class _Selection(msgspec.Struct):
    """A subject, and one of its versions or else the latest one."""

    id: str
    version: int | None = None


@routes.get("/api/subjects")
@requires()
async def list_subjects(request: web.Request) -> web.Response:
    """Returns one page of subjects."""
    listing = read_query(request, Listing)
    search = listing.search.lower()
    found = [one for one in await VISITOR.get().admin.list_subjects() if search in one.subject.lower()]
    return json_response(page_of(sort_rows(found, listing, _COLUMNS), listing, SubjectSummary.to_dict))


@routes.get("/api/subject")
@requires()
async def describe_subject(request: web.Request) -> web.Response:
    """Returns the versions of a subject, and the schema of the selected version with the names of its references."""
    selection = read_query(request, _Selection)
    admin = VISITOR.get().admin
    subject = await admin.describe_subject(selection.id)
    schema = await admin.get_schema(subject.schema_id_of(selection.version), as_source=True)
    selected = {
        "version": selection.version or subject.latest_version,
        "schema_type": schema.schema_type,
        "text": schema.text,
        "references": [name for name, _ in schema.references],
    }
    return json_response(subject.to_dict() | {"selected": selected})
