"""Writes the references of the Python API, the CLI, the settings, the metrics and both protocols, from the code.

A page marks such a part with `<!-- generated: NAME -->` and `<!-- end of generated text -->`. This program replaces the
text between them with the result of `GENERATORS[NAME]`. A name such as `api rayqueue.Queue` stands for the reference of
that class or function. The pages are committed, so they can be read in a checkout.
`make format` updates them, and `make docs` fails if one is outdated.
"""

from __future__ import annotations

import copy
import importlib
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType

import click
from api_reference import api_reference

from rayqueue.cli.main import cli
from rayqueue.cli.options import ConnectionOptions, connection_options
from rayqueue.common import protocol
from rayqueue.common.config import AdminConfig, BrokerConfig, ConsumerConfig, ProducerConfig, TopicConfig
from rayqueue.common.config.clients import ShareConsumerConfig
from rayqueue.common.config.group import GroupConfig
from rayqueue.common.config.settings import INT32_MAX, INT64_MAX, Config, Scope, Setting
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.kafka.apis import SUPPORTED
from rayqueue.console.prometheus import KAFKA_FAMILIES, RAYQUEUE_FAMILIES, Family
from rayqueue.errors import ConfigError

DOCS = Path(__file__).parent
END = "<!-- end of generated text -->"
GENERATED_PART = re.compile(rf"<!-- generated: (.+?) -->.*?{END}", re.DOTALL)

DURATION_UNITS = [("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000), ("seconds", 1_000)]
SIZE_UNITS = [("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)]
RESTARTS = {
    Scope.DYNAMIC: "",
    Scope.RESTART: " A change takes effect with a rolling restart.",
    Scope.NODE: " A change takes effect at the next start of the cluster.",
}
# The introduction of the CLI reference explains the flags with these descriptions.
COMMON_FLAGS = {"Print the result as JSON.": "[--json]", "Do not ask for confirmation.": "[--yes]"}


@click.command(add_help_option=False)
@connection_options
def _connected_command(connection: ConnectionOptions) -> None:
    """Has only the options that most commands share."""


def cli_table() -> str:
    """Returns a row for each top-level command, with the names of its subcommands."""
    rows = ["| Command | Purpose | Subcommands |", "|---|---|---|"]
    for name, command in _subcommands(cli):
        children = ", ".join(f"`{path}`" for path in _command_paths(command))
        rows.append(f"| `{name}` | {command.get_short_help_str(limit=200)} | {children} |")
    return "\n".join(rows)


def _subcommands(command: click.Command) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None and not child.hidden:
                yield name, child


def _command_paths(command: click.Command) -> Iterator[str]:
    """Yields the words that lead from a group to each of its commands, such as "dead-letters list"."""
    for name, child in _subcommands(command):
        yield from [f"{name} {path}" for path in _command_paths(child)] or [name]


def cli_reference() -> str:
    """Returns the help of every command. Only the site has it."""
    context = click.Context(_connected_command, terminal_width=96, max_content_width=96)
    formatter = context.make_formatter()
    _connected_command.format_options(context, formatter)
    shared = f"## Connection options\n\n```text\n{formatter.getvalue()}```\n"
    return "\n".join([shared, *_command_sections(cli, "rayqueue", parent=None, paths={})])


def _without_shared_options(command: click.Command) -> click.Command:
    """Returns a copy that names the shared options only in its usage line, and that lists no subcommands."""
    connection = {option.name for option in _connected_command.params}
    connects = connection <= {option.name for option in command.params}
    shown = copy.copy(command)
    shown.add_help_option = False
    shown.params = []
    usage = []
    for parameter in command.params:
        if isinstance(parameter, click.Option) and parameter.help in COMMON_FLAGS:
            usage.append(COMMON_FLAGS[parameter.help])
        elif not (connects and parameter.name in connection):
            shown.params.append(parameter)
    if any(isinstance(parameter, click.Option) for parameter in shown.params):
        usage.insert(0, "[OPTIONS]")
    if connects:
        usage.append("[CONNECTION OPTIONS]")
    shown.options_metavar = " ".join(usage)
    if isinstance(shown, click.Group):
        shown.commands = {}
    return shown


def _command_sections(
    command: click.Command, name: str, parent: click.Context | None, paths: dict[click.Command, str]
) -> Iterator[str]:
    """Yields the sections of a command and its subcommands. `paths` collects the commands that have a section."""
    shown = _without_shared_options(command)
    context = click.Context(shown, info_name=name, parent=parent, terminal_width=96, max_content_width=96)
    level = max(2, len(context.command_path.split()))
    yield f"{'#' * level} {context.command_path}\n"
    if command in paths:
        yield f"See [`{paths[command]}`](#{paths[command].replace(' ', '-')}).\n"
        return
    paths[command] = context.command_path
    yield f"```text\n{shown.get_help(context)}\n```\n"
    for child_name, child in _subcommands(command):
        yield from _command_sections(child, child_name, context, paths)


def settings_reference(config: type[Config], exclude: Iterable[str] = ()) -> str:
    entries = []
    for name, setting in sorted(config.settings().items()):
        if name not in exclude:
            entries.append(_setting_entry(setting))
    return "\n".join(entries)


def share_consumer_settings() -> str:
    """Describes the settings that differ from those of a consumer, and only names the others."""
    consumer = {_setting_entry(setting) for setting in ConsumerConfig.settings().values()}
    same = {name for name, setting in ShareConsumerConfig.settings().items() if _setting_entry(setting) in consumer}
    names = ", ".join(f"`{name}`" for name in sorted(same - AdminConfig.settings().keys()))
    note = textwrap.fill(f"These settings are the same as for a [consumer](#consumer-settings): {names}.", 120)
    return f"{settings_reference(ShareConsumerConfig, exclude=same)}\n{note}"


def _setting_entry(setting: Setting) -> str:
    facts = f"Default: {_default(setting)}.{_valid_values(setting)}{RESTARTS[setting.scope]}"
    if setting.aliases:
        facts += f" Aliases: {', '.join(f'`{alias}`' for alias in setting.aliases)}."
    return _entry(setting.name, setting.doc, facts)


def _entry(name: str, description: str, facts: str) -> str:
    """Returns an item of a list, in Markdown that is readable as plain text and needs no extension."""
    text = f"**`{name}`**: {description} {facts}"
    return (
        textwrap.fill(
            text, 120, initial_indent="* ", subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
        )
        + "\n"
    )


def _default(setting: Setting) -> str:
    value = setting.default
    if value is None or value == "":
        return "not set"
    if value in (INT32_MAX, INT64_MAX):
        return "no limit"
    if isinstance(value, int) and value > 1:
        units = DURATION_UNITS if setting.name.endswith(".ms") else SIZE_UNITS if "in bytes" in setting.doc else []
        for unit, factor in units:
            if value % factor == 0:
                return f"`{value}` ({value // factor} {unit.removesuffix('s') if value == factor else unit})"
    return f"`{value}`"


def _valid_values(setting: Setting) -> str:
    """Returns the range of a setting. Its validator describes the range when it rejects a value."""
    if isinstance(setting.default, bool):
        return ""
    try:
        setting.check(object())
    except ValueError as error:
        if isinstance(error, ConfigError):
            return ""
        if minimum := re.fullmatch(r"a whole number of at least (\S+)", str(error)):
            return f" Minimum: {minimum[1]}."
        return f" Valid values: {error}."
    return ""


def kafka_apis() -> str:
    rows = [
        f"| {api.name} | {key} | {api.min_version} to {api.max_version} |" for key, api in sorted(SUPPORTED.items())
    ]
    return "\n".join(["| API | Key | Versions |", "|---|--:|---|", *rows])


def native_rpcs() -> str:
    """Returns the keys of the RPCs that each module declares, with consecutive keys as a range."""
    rows = ["| Module | Keys |", "|---|---|"]
    for found in pkgutil.walk_packages(protocol.__path__, "rayqueue.common.protocol."):
        keys = sorted({api.key for api in _declared_rpcs(importlib.import_module(found.name))})
        firsts = [key for key in keys if key - 1 not in keys]
        lasts = [key for key in keys if key + 1 not in keys]
        ranges = [str(first) if first == last else f"{first}-{last}" for first, last in zip(firsts, lasts, strict=True)]
        if ranges:
            rows.append(f"| `{found.name.rpartition('.')[2]}.py` | {', '.join(ranges)} |")
    return "\n".join(rows)


def _declared_rpcs(module: ModuleType) -> list[Api]:
    """Returns the RPCs of a module in the order of their keys, without those that it imports."""
    source = inspect.getsource(module)
    apis = []
    for name, value in vars(module).items():
        if isinstance(value, Api) and re.search(rf"^{name}\b", source, re.MULTILINE):
            apis.append(value)
    return sorted(apis, key=lambda api: api.key)


def metrics_reference(families: Iterable[Family]) -> str:
    entries = []
    for family in families:
        facts = []
        if family.type != "gauge":
            facts.append(f"Type: {family.type}.")
        if family.labels:
            facts.append(f"Labels: {', '.join(f'`{label}`' for label in family.labels)}.")
        entries.append(_entry(family.name, family.help, " ".join(facts)))
    return "\n".join(entries)


GENERATORS: dict[str, Callable[[], str]] = {
    "cli": cli_table,
    "kafka apis": kafka_apis,
    "native rpcs": native_rpcs,
    "kafka metrics": lambda: metrics_reference(KAFKA_FAMILIES),
    "rayqueue metrics": lambda: metrics_reference(RAYQUEUE_FAMILIES),
    "client settings": lambda: settings_reference(AdminConfig),
    "producer settings": lambda: settings_reference(ProducerConfig, exclude=AdminConfig.settings()),
    "consumer settings": lambda: settings_reference(ConsumerConfig, exclude=AdminConfig.settings()),
    "share consumer settings": share_consumer_settings,
    "group settings": lambda: settings_reference(GroupConfig),
    "topic settings": lambda: settings_reference(TopicConfig),
    "broker settings": lambda: settings_reference(BrokerConfig),
}


def _generate_part(match: re.Match[str]) -> str:
    name = match[1]
    text = api_reference(name.removeprefix("api ")) if name.startswith("api ") else GENERATORS[name]()
    return f"<!-- generated: {name} -->\n\n{text.strip()}\n\n{END}"


@click.command(help=__doc__)
@click.option("--check", is_flag=True, help="Fail if a page is outdated, instead of updating it.")
def main(check: bool) -> None:
    outdated = []
    for page in sorted(DOCS.rglob("*.md")):
        current = page.read_text()
        generated = GENERATED_PART.sub(_generate_part, current)
        # Releases of click wrap the help differently, so only the words are compared.
        if current.split() == generated.split():
            continue
        outdated.append(str(page.relative_to(DOCS.parent)))
        if not check:
            page.write_text(generated)
    if check and outdated:
        raise click.ClickException(f"These pages are outdated: {', '.join(outdated)}. Run `make format`.")


if __name__ == "__main__":
    main()
