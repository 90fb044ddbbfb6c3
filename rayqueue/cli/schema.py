"""The `rayqueue topic` commands for schemas."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, confirm, connection_options, json_option, unique, yes_option
from rayqueue.errors import ConfigError, GroupNotFound, SchemaMismatch, UnknownSchemaVersion

if TYPE_CHECKING:
    import pyarrow as pa

    from rayqueue.admin import AdminClient, SchemaVersion


def read_schema_options(text: str | None, path: str | None) -> pa.Schema | None:
    """Return the columns that `--schema` or `--schema-file` gives, or `None` if there are none."""
    if text is not None and path is not None:
        raise click.UsageError("--schema cannot be used with --schema-file.")
    from rayqueue.cli.schema_file import read_schema_file
    from rayqueue.common.format.schema.type_text import parse_schema

    if text is not None:
        return parse_schema(text)
    return None if path is None else read_schema_file(path)


def print_columns(columns: pa.Schema, key_column: str | None) -> None:
    """Print the columns of a typed topic as a table."""
    from rayqueue.common.format.schema.column_types import ColumnType

    rows = [
        (field.name, ColumnType(field), "yes" if field.nullable else "no", "yes" if field.name == key_column else "")
        for field in columns
    ]
    output.table(("COLUMN", "TYPE", "NULLABLE", "KEY"), rows)


@click.command("schema")
@click.argument("name")
@click.option(
    "--version",
    type=click.IntRange(min=1),
    metavar="N",
    help="Show only this version. Default: the history and the current columns.",
)
@json_option
@connection_options
def show_schema(name: str, version: int | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Show the schema of a typed topic and its history.

    With --json, the result is a list of all versions, oldest first, or an object if you pass --version.

    Examples:

    \b
        rayqueue topic schema rides
        rayqueue topic schema rides --version 1 --json | jq .schema
    """
    with connection.admin() as admin:
        versions = admin.describe_schema_history(name)
    if not versions:
        raise SchemaMismatch(f"Topic {name!r} is untyped, so it has no schema.")
    if version is not None and version > len(versions):
        raise UnknownSchemaVersion(f"Topic {name!r} has no schema version {version}. The latest is {len(versions)}.")
    shown = versions if version is None else [versions[version - 1]]
    if as_json:
        output.write_json([one.to_dict() for one in shown] if version is None else shown[0].to_dict())
        return
    output.write(f"Topic {name}, schema version {shown[-1].version} of {len(versions)}\n")
    print_columns(shown[-1].schema, shown[-1].key_column)
    output.write("")
    rows = [
        (one.version, one.timestamp and f"{one.timestamp:%Y-%m-%dT%H:%M:%SZ}", change)
        for one in shown
        for change in one.changes or ["Created the topic."]
    ]
    output.table(("VERSION", "TIME", "CHANGE"), rows)


def _pairs(separator: str) -> Any:
    """Return the callback of a repeatable option whose values are a field, the separator and some text."""

    def parse(context: click.Context, parameter: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
        pairs = [(field.strip(), text.strip()) for field, _, text in (one.partition(separator) for one in values)]
        for given, pair in zip(values, pairs, strict=True):
            if not all(pair):
                raise click.BadParameter(f"Expected {parameter.metavar}, got {given!r}.")
        return unique(pairs)

    return parse


@click.command("alter-schema")
@click.argument("name")
@click.option("--add", multiple=True, metavar="FIELD:TYPE", callback=_pairs(":"), help="Add an optional field.")
@click.option(
    "--rename",
    multiple=True,
    metavar="FIELD=NAME",
    callback=_pairs("="),
    help="Rename a field. Producers can continue with the former name.",
)
@click.option("--drop", multiple=True, metavar="FIELD", help="Drop a field. Its values can no longer be read.")
@click.option(
    "--widen",
    multiple=True,
    metavar="FIELD:TYPE",
    callback=_pairs(":"),
    help="Give an integer, a float or a decimal a wider type of the same kind.",
)
@click.option("--make-optional", multiple=True, metavar="FIELD", help="Allow nulls in a required field.")
@click.option(
    "--schema",
    metavar="NAME:TYPE,...",
    help="All columns that the topic should have, as in 'topic create'. Fields are matched by name. A field that is "
    "missing here must be named in --drop or --rename.",
)
@click.option(
    "--schema-file",
    type=click.Path(exists=True, dir_okay=False),
    metavar="PATH",
    help="Like --schema, with the columns of a Parquet, Arrow or JSON file.",
)
@click.option("--dry-run", is_flag=True, help="Check the change and print its result without applying it.")
@yes_option
@json_option
@connection_options
def alter_schema(
    name: str,
    add: dict[str, str],
    rename: dict[str, str],
    drop: tuple[str, ...],
    widen: dict[str, str],
    make_optional: tuple[str, ...],
    schema: str | None,
    schema_file: str | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Change the schema of a typed topic while its clients run.

    All changes become one new version, or none of them applies. The options that name a field can be repeated. A
    nested field is given by its path, such as address.zip. Before it drops a field, the command shows what this affects
    and asks for confirmation.

    Examples:

    \b
        rayqueue topic alter-schema rides --add tip:float64 --rename km=distance
        rayqueue topic alter-schema rides --widen passengers:int32 --drop note --dry-run
        rayqueue topic alter-schema rides --schema-file rides.json
    """
    columns = read_schema_options(schema, schema_file)
    if columns is None and schema_file is not None:
        raise ConfigError(f"{schema_file} was exported from an untyped topic, so it has no columns.")
    if columns is None and not (add or rename or drop or widen or make_optional):
        raise click.UsageError("Pass at least one of --add, --rename, --drop, --widen, --make-optional and --schema.")
    edit: dict[str, Any] = {"add": add, "rename": rename, "drop": drop, "widen": widen, "make_optional": make_optional}
    with connection.admin() as admin:
        if dry_run or (drop and not yes):
            result = admin.alter_topic_schema(name, **edit, schema=columns, dry_run=True)
            if drop:
                _describe_drop(admin, name, drop)
            if not dry_run:
                output.info("\n".join(["The new version would have these changes:", *_indented(result)]))
                confirm("Apply the change?")
        if not dry_run:
            result = admin.alter_topic_schema(name, **edit, schema=columns)
    if as_json:
        output.write_json({**result.to_dict(), "applied": bool(result.changes) and not dry_run})
    elif not result.changes:
        output.write(f"Topic {name} already has this schema, as version {result.version}.")
    else:
        output.write(f"Topic {name} {'would have' if dry_run else 'now has'} schema version {result.version}:")
        output.write("\n".join([*_indented(result), ""]))
        print_columns(result.schema, result.key_column)


def _indented(version: SchemaVersion) -> list[str]:
    return [f"  {change}" for change in version.changes]


def _describe_drop(admin: AdminClient, name: str, fields: tuple[str, ...]) -> None:
    records = output.count_text(admin.describe_topic(name).records, "record")
    output.info(
        f"Dropping {', '.join(fields)} affects the {records} in {name}. Consumers can no longer read these values, "
        "even if you add the name again. The values that producers still send are discarded."
    )
    groups = []
    for summary in admin.list_groups():
        with suppress(GroupNotFound):  # The group was deleted after it was listed.
            if any(offset.topic == name for offset in admin.describe_group(summary.group).offsets):
                groups.append(summary.group)
    if groups:
        output.info(f"These groups read the topic: {', '.join(groups)}.")
