"""The commands `dead-letters` and `resend`, which `rayqueue queue`, `rayqueue group` and `rayqueue stage` share."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import ConnectionOptions, confirm, connection_options, json_option, yes_option
from rayqueue.common.config.settings import size_text
from rayqueue.common.health.stages import replay_advice
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import StageNotFound

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient, DeadLetter
    from rayqueue.common.health.stages import StageStatus

PREVIEW_CHARACTERS = 60
ERROR_CHARACTERS = 120
TRACEBACK_LINE_CHARACTERS = 1_000


@click.command("dead-letters")
@click.argument("name")
@click.option(
    "-n",
    "--count",
    type=click.IntRange(min=1),
    default=20,
    show_default=True,
    metavar="N",
    help="Maximum number of dead letters to show.",
)
@click.option("--traceback", "with_tracebacks", is_flag=True, help="Also show the end of each error's traceback.")
@json_option
@connection_options
def list_dead_letters(
    name: str, count: int, with_tracebacks: bool, as_json: bool, connection: ConnectionOptions
) -> None:
    """Show the dead letters of a queue, a share group or a stage.

    The command shows the oldest ones that have not been resent, with their origin and their last error. It does not
    remove them. It never unpickles, so a pickled item appears as bytes with its size. The table shortens values and
    errors, and --json has all of their content.

    Examples:

    \b
        rayqueue queue dead-letters thumbnails --traceback
        rayqueue group dead-letters models -n 100 --json | jq -r '.[].error'
        rayqueue stage dead-letters embed
    """
    with connection.admin() as admin:
        letters = admin.list_dead_letters(_owner(admin, name), count + 1)
    if as_json:
        output.write_json([letter.to_dict() for letter in letters[:count]])
    elif not letters:
        output.info(f"{name} has no dead letters to resend.")
    else:
        columns = ("TIME", "SOURCE", "OFFSET", "DELIVERIES", "SIZE", "VALUE", "ERROR")
        output.table(columns, map(_letter_row, letters[:count]), right=("OFFSET", "DELIVERIES", "SIZE"))
        if with_tracebacks:
            _print_tracebacks(letters[:count])
        elif any(letter.traceback for letter in letters[:count]):
            output.info("Pass --traceback to see where the errors were raised.")
    if len(letters) > count:
        output.info("There are more dead letters. Pass a higher --count to see them.")


def _owner(admin: AdminClient, name: str) -> str:
    """Return the name to pass to the admin client. There, a queue or a share group hides a stage with its name."""
    parent = click.get_current_context().parent
    if parent is None or parent.command.name != "stage":
        return name
    group_id = admin.describe_stage(name).group_id
    # Another stage can have that group id as its name.
    return group_id if group_id == name or admin.describe_stage(group_id).group_id == group_id else name


def _print_tracebacks(letters: list[DeadLetter]) -> None:
    for letter in letters:
        if letter.traceback:
            output.write(f"\n{_source_text(letter)} at offset {letter.source_offset}:")
            for line in letter.traceback.split("\n"):
                output.write(printable(line, TRACEBACK_LINE_CHARACTERS))


def _source_text(letter: DeadLetter) -> str:
    """Return the partition of a letter's record, or the file of its row."""
    suffix = "" if letter.source_partition is None else f"-{letter.source_partition}"
    return printable(f"{letter.source_topic}{suffix}", ERROR_CHARACTERS)


def _letter_row(letter: DeadLetter) -> tuple[Any, ...]:
    value = _preview(letter.value)
    if value is None and letter.key:
        value = f"(deletes {printable(letter.key.decode(errors='replace'), ERROR_CHARACTERS)})"
    return (
        output.time_text(letter.timestamp),
        letter.source_topic and _source_text(letter),
        letter.source_offset,
        letter.delivery_count,
        size_text(len(letter.value or b"")),
        "(omitted)" if letter.omitted else value,
        printable(letter.error or "", ERROR_CHARACTERS) or None,
    )


def _preview(value: bytes | None) -> str | None:
    try:
        return None if value is None else printable(value.decode(), PREVIEW_CHARACTERS)
    except UnicodeDecodeError:
        return "(bytes)"


@click.command()
@click.argument("name")
@click.option(
    "-n",
    "--count",
    type=click.IntRange(min=1),
    metavar="N",
    help="Maximum number of dead letters to resend. Default: all.",
)
@yes_option
@json_option
@connection_options
def resend(name: str, count: int | None, yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Send the dead letters of a queue, a share group or a stage again.

    A dead letter of a queue or a share group is appended to the queue or the partition from which it came, with its
    key, value and headers. Every group that reads the topic receives it. The command waits while a queue is full. After
    Ctrl-C, the next run continues, and can repeat up to 500 records.

    A stage processes each of its dead letters exactly once more, and nothing is added to its input. The command stores
    the request and does not wait. A stage that is not running follows it after its next deployment. A sink
    receives the letters after newer records, so a letter can undo a newer write with its key.

    Examples:

    \b
        rayqueue queue resend thumbnails
        rayqueue group resend models -n 10 --yes
        rayqueue stage resend embed
    """
    from rayqueue.admin import find_topic

    resent = 0
    with connection.admin() as admin:
        owner = _owner(admin, name)
        is_queue = (topic := find_topic(admin, owner)) is not None and topic.is_queue
        stage = None if is_queue else _stage_with_letters(admin, owner)
        total = admin.describe_queue(owner).dead_letters if is_queue else None
        total = min((limit for limit in (total, count) if limit is not None), default=None)
        force = yes
        is_rejected = stage is not None and stage.kind == "files"  # The call below raises the error with the advice.
        if not yes and not is_rejected and admin.list_dead_letters(owner, 1):
            _confirm_resend(name, is_queue, stage, total)
            force = stage is not None and stage.is_sink  # Only then has the user seen the warning.
        elif stage is not None and stage.is_sink:
            output.info(printable(replay_advice(stage.group_id)))
        try:
            with progress_bar("Resending", total) as advance:

                def on_progress(letters: int) -> None:
                    nonlocal resent
                    resent += letters
                    advance(letters)

                result = admin.resend_dead_letters(owner, count, on_progress, force=force)
        except BaseException:
            if resent:
                output.info(
                    f"Stopped after {output.count_text(resent, 'dead letter')}. Run the command again to continue."
                )
            raise
    if stage is not None and result.resent and stage.state != "running":
        output.info(f"The stage is {printable(stage.state)}. The request is stored, and waits until the stage runs.")
    if as_json:
        output.write_json(result.to_dict())
        return
    output.write(f"Resent {output.count_text(result.resent, 'dead letter')}.")
    for reason, skipped in result.skipped.items():
        output.info(f"Warning: Skipped {output.count_text(skipped, 'dead letter')}. {printable(reason, 400)}")


def _stage_with_letters(admin: AdminClient, name: str) -> StageStatus | None:
    """Return the stage whose dead letters wait under a name, or None if a share group's do, or none."""
    for letter in admin.list_dead_letters(name, 1):
        with suppress(StageNotFound):
            stage = admin.describe_stage(name)
            return stage if stage.group_id == letter.group else None
    return None


def _confirm_resend(name: str, is_queue: bool, stage: StageStatus | None, total: int | None) -> None:
    if stage is not None:
        if stage.is_sink:
            effect = "The stage is a sink, and processes the letters after newer records. "
            effect += replay_advice(stage.group_id)
        else:
            targets = ", ".join(stage.targets)
            effect = f"The stage processes the letters again, and writes their results to {targets} after newer ones."
        output.info(printable(f"{effect} Nothing is added to {stage.source}."))
    elif not is_queue:
        output.info("The records are appended to their topics, so every group that reads those topics receives them.")
    letters = "all dead letters" if total is None else f"up to {output.count_text(total, 'dead letter')}"
    confirm(f"Resend {letters} of {name}?")
