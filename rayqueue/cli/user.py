"""`rayqueue user`: the users who can log in."""

from __future__ import annotations

import sys

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, confirm, connection_options, json_option, yes_option
from rayqueue.common.util.commands import advised
from rayqueue.common.util.text_files import read_first_line

_STANDARD_INPUT_HELP = "Read the password from the first line of standard input, instead of asking for it."


@click.group("user")
def user_commands() -> None:
    """Create, list and delete users."""


@user_commands.command("create")
@click.argument("user")
@click.option("--password-stdin", is_flag=True, help=_STANDARD_INPUT_HELP)
@click.option("--certificate-only", is_flag=True, help="Set no password. The user logs in with a TLS certificate.")
@connection_options
def create_user(user: str, password_stdin: bool, certificate_only: bool, connection: ConnectionOptions) -> None:
    """Create a user. It can do nothing until you run 'rayqueue acl create'.

    The user can log in with SCRAM-SHA-256, SCRAM-SHA-512, PLAIN, or a certificate whose common name is USER.

    Examples:

    \b
        rayqueue user create ana
        echo "$PASSWORD" | rayqueue user create ana --password-stdin
    """
    if password_stdin and certificate_only:
        raise click.UsageError("Pass either --password-stdin or --certificate-only.")
    password = None if certificate_only else _read_password(password_stdin)
    with connection.admin() as admin:
        admin.create_user(user, password)
        output.info(f"Created user {user!r}.")
        if acls := admin.list_acls(user=user):
            count = output.count_text(len(acls), "ACL")
            output.info(f"It has {count} already. See {advised('acl list', user=user)}.")
    if not (connection.through_ray or connection.token or connection.username or connection.ssl_certificate_location):
        output.info("A client of the cluster's Unix user is still the superuser if it gives no user name.")


@user_commands.command("alter")
@click.argument("user")
@click.option("--password-stdin", is_flag=True, help=_STANDARD_INPUT_HELP)
@connection_options
def alter_user(user: str, password_stdin: bool, connection: ConnectionOptions) -> None:
    """Change the password of a user. Its open connections continue.

    Examples:

    \b
        rayqueue user alter ana
    """
    password = _read_password(password_stdin)
    with connection.admin() as admin:
        admin.alter_user(user, password)
    output.info(f"Changed the password of user {user!r}.")


@user_commands.command("list")
@json_option
@connection_options
def list_users(as_json: bool, connection: ConnectionOptions) -> None:
    """List the users.

    Examples:

    \b
        rayqueue user list
    """
    with connection.admin() as admin:
        users = admin.list_users()
    if as_json:
        output.write_json([user.to_dict() for user in users])
    else:
        rows = [(user.name, ", ".join(user.mechanisms) or "certificate only") for user in users]
        output.table(("USER", "CREDENTIALS"), rows)


@user_commands.command("delete")
@click.argument("user")
@yes_option
@connection_options
def delete_user(user: str, yes: bool, connection: ConnectionOptions) -> None:
    """Delete a user and end its connections.

    The user's ACLs remain.

    Examples:

    \b
        rayqueue user delete ana
    """
    with connection.admin() as admin:
        acls = admin.list_acls(user=user)
        if not yes:
            confirm(f"Permanently delete user {user}?")
        admin.delete_user(user)
    output.info(f"Deleted user {user!r}.")
    if acls:
        output.info(f"Its ACLs remain. To delete them, run {advised('acl delete', user=user)}.")


def _read_password(from_stdin: bool) -> str:
    """Return a new password. An option would show it in the list of processes and in the shell's history."""
    if from_stdin:
        return read_first_line(sys.stdin.buffer, "standard input")
    if not sys.stdin.isatty():
        raise click.UsageError("Standard input is not a terminal. Pass --password-stdin to read the password from it.")
    return click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
