"""The `rayqueue stage` commands that show and stop the stages of `map_topic`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, connection_options, json_option

if TYPE_CHECKING:
    from rayqueue.admin import StageDescription


@click.group("stage")
def stage_commands() -> None:
    """Show and stop the stages of map_topic."""


@stage_commands.command("list")
@json_option
@connection_options
def list_stages(as_json: bool, connection: ConnectionOptions) -> None:
    """List stages with their state, lag and numbers of records.

    A stage appears after its first commit, and stays until you delete its consumer group.

    Examples:

    \b
        rayqueue stage list
        rayqueue stage list --json | jq -r '.[] | select(.state == "failed") | .group_id'
    """
    with connection.admin() as admin:
        stages = admin.list_stages()
    if as_json:
        output.write_json([stage.to_dict() for stage in stages])
    elif not stages:
        output.info("There are no stages. Start one with rayqueue.map_topic.")
    else:
        _print_stages(stages)


def _print_stages(stages: Sequence[StageDescription]) -> None:
    numeric = ("WORKERS", "LAG", "IN", "OUT", "DEAD-LETTERS")
    rows = [
        (
            *(stage.group_id, stage.name or None, stage.state, stage.source, stage.target),
            *(stage.workers, stage.lag, stage.records_in, stage.records_out, stage.dead_letters),
        )
        for stage in stages
    ]
    output.table(("GROUP", "NAME", "STATE", "SOURCE", "TARGET", *numeric), rows, right=numeric)


@stage_commands.command()
@click.argument("name")
@json_option
@connection_options
def describe(name: str, as_json: bool, connection: ConnectionOptions) -> None:
    """Show a stage, and the error at which it has failed.

    NAME is the name of the stage or the id of its group. 'rayqueue group describe' shows its workers and partitions.

    Examples:

    \b
        rayqueue stage describe embed
    """
    with connection.admin() as admin:
        stage = admin.describe_stage(name)
    if as_json:
        output.write_json(stage.to_dict())
        return
    _print_stages([stage])
    if stage.error:
        output.write(f"\n{stage.error}")


@stage_commands.command()
@click.argument("name")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0),
    default=60,
    show_default=True,
    metavar="SECONDS",
    help="Time that the workers have to commit their current batches before they are killed.",
)
@json_option
def stop(name: str, timeout: float, as_json: bool) -> None:
    """Stop a stage that was started with a name.

    The command connects to Ray. The stage's group keeps the progress, so a stage that you start again continues where
    this one has stopped. A stage without a name ends with the process that started it.

    Examples:

    \b
        rayqueue stage stop embed
    """
    output.reserve_stdout()
    import rayqueue
    from rayqueue.ray_api import ray_session

    with ray_session.attached():
        status = rayqueue.get_stage(name).stop(timeout)
    if as_json:
        output.write_json(status.to_dict())
    else:
        output.write(f"Stopped stage {name}. It has processed {output.count_text(status.records_in, 'record')}.")
