"""`rayqueue acl`: the permissions of the users."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, confirm, connection_options, json_option, yes_option
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.security.acls import (
    CLUSTER_NAME,
    OPERATIONS,
    WILDCARD,
    Acl,
    AclFilter,
    Operation,
    PatternType,
    PermissionType,
    ResourceType,
)
from rayqueue.common.util.commands import advised


@dataclass(frozen=True)
class _Selection:
    """The options that the commands share. Each resource is a type and a name."""

    users: Sequence[str]
    operations: Sequence[Operation]
    resources: Sequence[tuple[ResourceType, str]]
    is_prefix: bool
    is_denial: bool
    host: str | None

    def to_acls(self) -> Iterator[Acl]:
        """Yields an ACL for each combination in which the operation applies to the resource."""
        permission = PermissionType.DENY if self.is_denial else PermissionType.ALLOW
        for kind, name in self.resources:
            is_prefix = self.is_prefix and kind is not ResourceType.CLUSTER
            pattern = PatternType.PREFIXED if is_prefix else PatternType.LITERAL
            for operation in self.operations:
                if operation is Operation.ALL or operation in OPERATIONS[kind]:
                    for user in self.users:
                        yield Acl(user, operation, kind, name, pattern, permission, self.host or WILDCARD)

    def matches(self, acl: Acl, by_effect: bool) -> bool:
        """Returns whether an ACL fits all given options. With `by_effect`, it may do so through a prefix or `*`."""
        is_named = any(
            acl.resource_type is kind and (acl.covers(name) if by_effect else acl.name == name)
            for kind, name in self.resources
        )
        return (
            (is_named or not self.resources)
            and (not self.users or acl.user in self.users or (by_effect and acl.user == WILDCARD))
            and (not self.operations or acl.operation in self.operations)
            and (not self.is_prefix or acl.pattern_type is PatternType.PREFIXED)
            and (not self.is_denial or acl.permission is PermissionType.DENY)
            and AclFilter(host=self.host).matches(acl)
        )


def _selection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that describe ACLs. The command receives them as one `selection` argument."""

    @click.option("--user", "users", multiple=True, metavar="USER", help="A user, or * for all. Can be repeated.")
    @click.option(
        "--operation",
        "operations",
        multiple=True,
        type=click.Choice([operation.value for operation in Operation], case_sensitive=False),
        help="An operation. Can be repeated.",
    )
    @click.option("--topic", "topics", multiple=True, metavar="NAME", help="A topic, or * for all. Can be repeated.")
    @click.option("--group", "groups", multiple=True, metavar="NAME", help="A group, or * for all. Can be repeated.")
    @click.option(
        "--queue",
        "queues",
        multiple=True,
        metavar="NAME",
        help="A queue, which stands for its topic, its group, and those of its dead letters. Can be repeated.",
    )
    @click.option(
        "--transactional-id",
        "transactional_ids",
        multiple=True,
        metavar="NAME",
        help="A transactional id, or * for all. Can be repeated.",
    )
    @click.option("--cluster", "on_cluster", is_flag=True, help="The cluster itself.")
    @click.option("--prefix", is_flag=True, help="The names are prefixes.")
    @click.option("--deny", is_flag=True, help="The ACLs deny the operations instead of allowing them.")
    @click.option("--host", metavar="ADDRESS", help="The IP address from which the user connects. Default: any.")
    @functools.wraps(command)
    def wrapper(
        *,
        users: Sequence[str],
        operations: Sequence[str],
        topics: Sequence[str],
        groups: Sequence[str],
        queues: Sequence[str],
        transactional_ids: Sequence[str],
        on_cluster: bool,
        prefix: bool,
        deny: bool,
        host: str | None,
        **others: Any,
    ) -> None:
        of_queues = [*queues, *(dead_letter_queue_name(queue) for queue in queues if queue != WILDCARD)]
        resources = [
            *((ResourceType.TOPIC, name) for name in [*topics, *of_queues]),
            *((ResourceType.GROUP, name) for name in [*groups, *of_queues]),
            *((ResourceType.TRANSACTIONAL_ID, name) for name in transactional_ids),
            *([(ResourceType.CLUSTER, CLUSTER_NAME)] if on_cluster else []),
        ]
        command(selection=_Selection(users, list(map(Operation, operations)), resources, prefix, deny, host), **others)

    return wrapper


@click.group("acl")
def acl_commands() -> None:
    """Create, list and delete the ACLs that define what each user may do."""


@acl_commands.command("create")
@_selection_options
@json_option
@connection_options
def create_acls(selection: _Selection, as_json: bool, connection: ConnectionOptions) -> None:
    """Allow or deny operations.

    The command creates an ACL for each user, resource and operation, if the operation applies to that resource.

    The security guide lists the permissions of the common tasks. Aborting a transaction by its partition or group, and
    listing or restoring the topics of a store, need 'alter' on the cluster. Seeing a queue needs 'describe' on its
    topic and its group, and its settings need 'describe_configs' on the group.

    Examples:

    \b
        rayqueue acl create --user ana --operation write --topic orders
        rayqueue acl create --user ana --operation read --topic orders --group billing
        rayqueue acl create --user ml --operation all --topic ml. --group ml. --prefix
    """
    if not (selection.users and selection.operations and selection.resources):
        raise click.UsageError("Pass --user, --operation, and a resource such as --topic or --cluster.")
    acls = list(selection.to_acls())
    for kind, _ in selection.resources:
        if all(acl.resource_type is not kind for acl in acls):
            raise click.UsageError(f"The operations on a {kind} are: all, {', '.join(OPERATIONS[kind])}.")
    with connection.admin() as admin:
        known = {WILDCARD, *(user.name for user in admin.list_users())}
        admin.create_acls(acls)
    _print(acls, as_json)
    for user in sorted(set(selection.users) - known):
        output.info(f"User {user!r} does not exist yet. To create it, run {advised('user create', user)}.")


@acl_commands.command("list")
@_selection_options
@json_option
@connection_options
def list_acls(selection: _Selection, as_json: bool, connection: ConnectionOptions) -> None:
    """List the ACLs.

    With a user or a resource, the list has the ACLs that apply to it, also through a prefix or *.

    Examples:

    \b
        rayqueue acl list
        rayqueue acl list --topic orders
    """
    with connection.admin() as admin:
        _print([acl for acl in admin.list_acls() if selection.matches(acl, by_effect=True)], as_json)


@acl_commands.command("delete")
@_selection_options
@yes_option
@json_option
@connection_options
def delete_acls(selection: _Selection, yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Delete the ACLs that have the given users, operations and names.

    Without --deny, the command deletes both the ACLs that allow and those that deny. Without --prefix, it deletes both
    literal names and prefixes. A connection that has used a permission which its user loses is closed.

    Examples:

    \b
        rayqueue acl delete --user ana --topic orders
    """
    if not (selection.users or selection.resources):
        raise click.UsageError("Pass --user, or a resource such as --topic.")
    with connection.admin() as admin:
        acls = [acl for acl in admin.list_acls() if selection.matches(acl, by_effect=False)]
        if not acls:
            raise click.ClickException("No ACL matches. Run 'rayqueue acl list' to see the ACLs.")
        _print(acls, as_json)
        if not yes:
            confirm("Delete these ACLs?")
        admin.delete_acls(acls)
    output.info(f"Deleted {output.count_text(len(acls), 'ACL')}.")


def _print(acls: Sequence[Acl], as_json: bool) -> None:
    if as_json:
        output.write_json([acl.to_dict() for acl in acls])
        return
    rows = [(a.user, a.permission, a.operation, a.resource_type, a.name, a.pattern_type, a.host) for a in acls]
    output.table(("USER", "PERMISSION", "OPERATION", "RESOURCE", "NAME", "PATTERN", "HOST"), rows)
