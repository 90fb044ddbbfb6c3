"""The API behind the Users, ACLs and Settings pages."""

from __future__ import annotations

from operator import attrgetter

import msgspec
from aiohttp import web

from rayqueue.client.admin.descriptions import UserDescription
from rayqueue.client.admin.settings import AffectedTopic
from rayqueue.common.security.acls import WILDCARD, Acl, Operation, PatternType, PermissionType, ResourceType
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_id, read_query
from rayqueue.console.listing import Listing, page_of, sort_rows
from rayqueue.console.visitor import VISITOR, on_cluster, requires

MAX_LISTED_TOPICS = 20

routes = web.RouteTableDef()


# Users


@routes.get("/api/users")
@requires(on_cluster(Operation.DESCRIBE))
async def list_users(request: web.Request) -> web.Response:
    """Returns one page of users."""
    listing = read_query(request, Listing)
    users = [user for user in await VISITOR.get().admin.list_users() if listing.search.lower() in user.name.lower()]
    return json_response(page_of(users, listing, UserDescription.to_dict))


class _NewUser(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    password: str | None = None


class _NewPassword(msgspec.Struct, forbid_unknown_fields=True):
    password: str


@routes.post("/api/users")
@requires(on_cluster(Operation.ALTER))
async def create_user(request: web.Request) -> web.Response:
    """Creates a user. Without a password, the user can log in only with a certificate."""
    new = await read_body(request, _NewUser)
    await VISITOR.get().admin.create_user(new.name, new.password)
    return json_response({})


@routes.patch("/api/users")
@requires(on_cluster(Operation.ALTER))
async def change_password(request: web.Request) -> web.Response:
    """Replaces the password of a user, which ends its sessions."""
    name = read_id(request)
    new = await read_body(request, _NewPassword)
    await VISITOR.get().admin.alter_user(name, new.password)
    return json_response({})


@routes.delete("/api/users")
@requires(on_cluster(Operation.ALTER))
async def delete_user(request: web.Request) -> web.Response:
    """Deletes a user."""
    await VISITOR.get().admin.delete_user(read_id(request))
    return json_response({})


# ACLs

_ACL_COLUMNS = {name: attrgetter(name) for name in Acl.__struct_fields__}


class _AclFields(msgspec.Struct):
    """An `Acl` as a JSON object or as query parameters."""

    user: str
    operation: Operation
    resource_type: ResourceType
    name: str = ""
    pattern_type: PatternType = PatternType.LITERAL
    permission: PermissionType = PermissionType.ALLOW
    host: str = WILDCARD

    def to_acl(self) -> Acl:
        return Acl(**msgspec.structs.asdict(self))


class _NewAcl(_AclFields, forbid_unknown_fields=True):
    """A misspelled field is an error, because its default could allow more than was intended."""


@routes.get("/api/acls")
@requires(on_cluster(Operation.DESCRIBE))
async def list_acls(request: web.Request) -> web.Response:
    """Returns one page of ACLs, by default in the order of their creation. A search tests the user and the name."""
    listing = read_query(request, Listing)
    search = listing.search.lower()
    acls = request.app[CONTEXT].state.authorizer.acls
    found = [acl for acl in acls if search in acl.user.lower() or search in acl.name.lower()]
    return json_response(page_of(sort_rows(found, listing, _ACL_COLUMNS), listing, Acl.to_dict))


@routes.post("/api/acls")
@requires(on_cluster(Operation.ALTER))
async def create_acl(request: web.Request) -> web.Response:
    """Adds an ACL."""
    acl = (await read_body(request, _NewAcl)).to_acl()
    await VISITOR.get().admin.create_acls([acl])
    return json_response({})


@routes.delete("/api/acls")
@requires(on_cluster(Operation.ALTER))
async def delete_acl(request: web.Request) -> web.Response:
    """Removes exactly the ACL that the query parameters describe."""
    await VISITOR.get().admin.delete_acls([read_query(request, _AclFields).to_acl()])
    return json_response({})


# Settings


@routes.get("/api/settings")
@requires(on_cluster(Operation.DESCRIBE_CONFIGS))
async def list_settings(request: web.Request) -> web.Response:
    """Returns the broker settings and the defaults of topics."""
    search = read_query(request, Listing).search.lower()
    entries = await VISITOR.get().admin.describe_cluster_config()
    return json_response([entry for name, entry in entries.items() if search in name])


class _SettingsChange(msgspec.Struct, forbid_unknown_fields=True):
    settings: dict[str, str | None]
    confirmed: bool = False


@routes.patch("/api/settings")
@requires(on_cluster(Operation.ALTER_CONFIGS))
async def change_settings(request: web.Request) -> web.Response:
    """Changes settings of the cluster, of which null restores the default.

    A change that deletes records needs `confirmed`. Without it, the response has status 409 and describes the effect.
    """
    change = await read_body(request, _SettingsChange)
    if not change.confirmed and (affected := await request.app[CONTEXT].preview_config_change(change.settings, None)):
        raise web.HTTPConflict(text=_describe_deletions(affected))
    await VISITOR.get().admin.alter_cluster_config(change.settings)
    return json_response({})


def _describe_deletions(affected: list[AffectedTopic]) -> str:
    """Counts all topics, but describes only those that the visitor may see."""
    visitor = VISITOR.get()
    visible = [one for one in affected if visitor.may(Operation.DESCRIBE, ResourceType.TOPIC, one.topic)]
    lines = [f"This change deletes records of {len(affected):,} topic{'' if len(affected) == 1 else 's'}."]
    lines += map(str, visible[:MAX_LISTED_TOPICS])
    if unlisted := len(affected) - len(visible[:MAX_LISTED_TOPICS]):
        lines.append(f"The list omits {unlisted:,} of them.")
    return "\n".join(lines)
