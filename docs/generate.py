"""Writes the references of the CLI, the settings, the metrics and both protocols into their pages, from the code.

A page marks such a part with `<!-- generated: NAME -->` and `<!-- end of generated text -->`. This program replaces the
text between them with the result of `GENERATORS[NAME]`. The pages are committed, so they can be read in a checkout.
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

from rayqueue import protocol
from rayqueue.cli.main import cli
from rayqueue.cli.options import ConnectionOptions, connection_options
from rayqueue.config import AdminConfig, BrokerConfig, ConsumerConfig, ProducerConfig, TopicConfig
from rayqueue.config.clients import ShareConsumerConfig
from rayqueue.config.group import GroupConfig
from rayqueue.config.settings import INT32_MAX, INT64_MAX, Config, Scope, Setting
from rayqueue.console.prometheus import KAFKA_FAMILIES, RAYQUEUE_FAMILIES, Family
from rayqueue.errors import ConfigError
from rayqueue.protocol.api import Api
from rayqueue.protocol.kafka.apis import SUPPORTED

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


@click.command(add_help_option=False)
@connection_options
def _connected_command(connection: ConnectionOptions) -> None:
    """Has only the options that most commands share."""


def cli_reference() -> str:
    context = click.Context(_connected_command, terminal_width=96, max_content_width=96)
    formatter = context.make_formatter()
    _connected_command.format_options(context, formatter)
    shared = f"## Connection options\n\n```text\n{formatter.getvalue()}```\n"
    return "\n".join([shared, *_command_sections(cli, "rayqueue", parent=None)])


def _without_shared_options(command: click.Command) -> click.Command:
    shared = {option.name for option in _connected_command.params}
    shown = copy.copy(command)
    shown.add_help_option = False
    if shared <= {option.name for option in command.params}:
        shown.params = [option for option in command.params if option.name not in shared]
        shown.options_metavar = "[OPTIONS] [CONNECTION OPTIONS]"
    return shown


def _command_sections(command: click.Command, name: str, parent: click.Context | None) -> Iterator[str]:
    command = _without_shared_options(command)
    context = click.Context(command, info_name=name, parent=parent, terminal_width=96, max_content_width=96)
    level = max(2, len(context.command_path.split()))
    yield f"{'#' * level} {context.command_path}\n\n```text\n{command.get_help(context)}\n```\n"
    if isinstance(command, click.Group):
        for child_name in command.list_commands(context):
            child = command.get_command(context, child_name)
            if child is not None and not child.hidden:
                yield from _command_sections(child, child_name, context)


def settings_reference(config: type[Config], exclude: Iterable[str] = ()) -> str:
    entries = []
    for name, setting in sorted(config.settings().items()):
        if name not in exclude:
            facts = f"Default: {_default(setting)}.{_valid_values(setting)}{RESTARTS[setting.scope]}"
            if setting.aliases:
                facts += f" Aliases: {', '.join(f'`{alias}`' for alias in setting.aliases)}."
            entries.append(_entry(name, setting.doc, facts))
    return "\n".join(entries)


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
    try:
        setting.check(object())
    except ValueError as error:
        return "" if isinstance(error, ConfigError) else f" Valid values: {error}."
    return ""


def kafka_apis() -> str:
    rows = [
        f"| {api.name} | {key} | {api.min_version} to {api.max_version} |" for key, api in sorted(SUPPORTED.items())
    ]
    return "\n".join(["| API | Key | Versions |", "|---|--:|---|", *rows])


def native_rpcs() -> str:
    """Returns a table for each module that declares RPCs, below the first line of the module's docstring."""
    lines = []
    for found in pkgutil.walk_packages(protocol.__path__, "rayqueue.protocol."):
        module = importlib.import_module(found.name)
        apis = _declared_rpcs(module)
        if not apis:
            continue
        lines += [f"### `{found.name.removeprefix('rayqueue.')}`", "", module.__doc__.splitlines()[0], ""]
        lines += ["| Key | RPC | Request | Sent by |", "|--:|---|---|---|"]
        for api in apis:
            lines.append(f"| {api.key} | {api.name} | `{api.request.__name__}` | {_senders(api)} |")
        lines.append("")
    return "\n".join(lines)


def _declared_rpcs(module: ModuleType) -> list[Api]:
    """Returns the RPCs of a module in the order of their keys, without those that it imports."""
    source = inspect.getsource(module)
    apis = []
    for name, value in vars(module).items():
        if isinstance(value, Api) and re.search(rf"^{name}\b", source, re.MULTILINE):
            apis.append(value)
    return sorted(apis, key=lambda api: api.key)


def _senders(api: Api) -> str:
    if not api.members_only:
        return "Clients"
    return "Members, for a client" if api.is_client_work else "Members"


def metrics_reference(families: Iterable[Family]) -> str:
    entries = []
    for family in families:
        labels = f" Labels: {', '.join(f'`{label}`' for label in family.labels)}." if family.labels else ""
        entries.append(_entry(family.name, family.help, f"Type: {family.type}.{labels}"))
    return "\n".join(entries)


GENERATORS: dict[str, Callable[[], str]] = {
    "cli": cli_reference,
    "kafka apis": kafka_apis,
    "native rpcs": native_rpcs,
    "kafka metrics": lambda: metrics_reference(KAFKA_FAMILIES),
    "rayqueue metrics": lambda: metrics_reference(RAYQUEUE_FAMILIES),
    "client settings": lambda: settings_reference(AdminConfig),
    "producer settings": lambda: settings_reference(ProducerConfig, exclude=AdminConfig.settings()),
    "consumer settings": lambda: settings_reference(ConsumerConfig, exclude=AdminConfig.settings()),
    "share consumer settings": lambda: settings_reference(ShareConsumerConfig, exclude=AdminConfig.settings()),
    "group settings": lambda: settings_reference(GroupConfig),
    "topic settings": lambda: settings_reference(TopicConfig),
    "broker settings": lambda: settings_reference(BrokerConfig),
}


def _generate_part(match: re.Match[str]) -> str:
    return f"<!-- generated: {match[1]} -->\n\n{GENERATORS[match[1]]().strip()}\n\n{END}"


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
