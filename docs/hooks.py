"""MkDocs hook that generates the references of the CLI, the settings, the metrics and the Kafka APIs from the code.

It replaces each `<!-- generated: NAME -->` comment in a page with the Markdown that `GENERATORS[NAME]` returns.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import click

from rayqueue.cli.main import cli
from rayqueue.config import AdminConfig, BrokerConfig, ConsumerConfig, ProducerConfig, TopicConfig
from rayqueue.config.clients import ShareConsumerConfig
from rayqueue.config.group import GroupConfig
from rayqueue.config.settings import INT32_MAX, INT64_MAX, Config, Scope, Setting
from rayqueue.console.prometheus import KAFKA_FAMILIES, RAYQUEUE_FAMILIES, Family
from rayqueue.errors import ConfigError
from rayqueue.protocol.kafka.apis import SUPPORTED

DURATION_UNITS = [("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000), ("seconds", 1_000)]
SIZE_UNITS = [("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)]
RESTARTS = {
    Scope.DYNAMIC: "",
    Scope.RESTART: " A change takes effect with a rolling restart.",
    Scope.NODE: " A change takes effect at the next start of the cluster.",
}


def cli_reference() -> str:
    return "\n".join(_command_sections(cli, "rayqueue", parent=None))


def _command_sections(command: click.Command, name: str, parent: click.Context | None) -> Iterator[str]:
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
            entries.append(f"`{name}`\n:   {setting.doc}<br><small>{facts}</small>\n")
    return "\n".join(entries)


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


def metrics_reference(families: Iterable[Family]) -> str:
    entries = []
    for family in families:
        labels = f" Labels: {', '.join(f'`{label}`' for label in family.labels)}." if family.labels else ""
        entries.append(f"`{family.name}`\n:   {family.help}<br><small>Type: {family.type}.{labels}</small>\n")
    return "\n".join(entries)


GENERATORS: dict[str, Callable[[], str]] = {
    "cli": cli_reference,
    "kafka apis": kafka_apis,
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


def on_page_markdown(markdown: str, **_: Any) -> str:
    return re.sub(r"<!-- generated: (.+?) -->", lambda match: GENERATORS[match[1]](), markdown)
