"""A user's deletion of a group or of its offsets, which must not make a stage repeat its results."""

from __future__ import annotations

from collections.abc import Iterable

from rayqueue.client.admin import groups, stages
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.arguments import PartitionLike, topic_partitions
from rayqueue.common.health.stages import command_argument
from rayqueue.common.util.commands import advised
from rayqueue.errors import InvalidGroup


async def delete_group(core: AdminCore, group: str) -> None:
    await _check_has_no_stage(core, group)
    await groups.delete_group(core, group)


async def delete_group_offsets(core: AdminCore, group: str, partitions: Iterable[PartitionLike]) -> None:
    checked = topic_partitions(partitions)
    await _check_has_no_stage(core, group)
    await groups.delete_group_offsets(core, group, checked)


async def _check_has_no_stage(core: AdminCore, group: str) -> None:
    """Raises `InvalidGroup` if a group stores the progress of a stage."""
    if not stages.has_stage(await core.group(group)):
        return
    listed = await stages.list_stages(core)
    stage = next((stage for stage in listed if stage.group_id == group), None)
    argument = group if stage is None else command_argument(stage, listed)
    # Other stages have taken both its name and its group's id as their names, so `delete_stage` cannot reach it.
    if not argument:
        return
    raise InvalidGroup(
        f"Group {group!r} stores the progress of the stage {argument!r}. Without it, the stage would process its input "
        "again and write every result twice, so nothing was deleted. To delete the stage with its progress, run "
        f"{advised('stage delete', argument)}."
    )
