"""The `rayqueue stage` commands that show, scale, stop, delete and repair stages and sources."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from rayqueue.cli import output
from rayqueue.cli.dead_letters import list_dead_letters, resend
from rayqueue.cli.offsets import parse_datetime
from rayqueue.cli.options import (
    ConnectionOptions,
    DurationType,
    confirm,
    connection_options,
    json_option,
    parsed_by,
    yes_option,
)
from rayqueue.common.protocol.offset_ranges import OffsetRanges, count_offsets
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.commands import advised
from rayqueue.common.util.dependencies import RAY
from rayqueue.errors import BrokerNotAvailable, ClusterNotRunning, RequestTimeout, StageNotFound

if TYPE_CHECKING:
    from rayqueue.admin import AdminClient
    from rayqueue.client.admin.descriptions import GroupDescription
    from rayqueue.common.health.stages import StageStatus
    from rayqueue.pipelines.stages.control.worker_logs import WorkerLog

STOP_TIMEOUT_S = 60
INTERRUPT_NOTE = "The command was interrupted, but the stage may still stop. Run the command again to continue."


names_argument = click.argument("names", metavar="NAME...", nargs=-1, required=True)


@click.group("stage")
def stage_commands() -> None:
    """Show, operate and repair the stages of map_topic, and the sources of 'rayqueue ingest'.

    NAME is the name of a stage or the id of its group.
    """


stage_commands.add_command(list_dead_letters)
stage_commands.add_command(resend)


@stage_commands.command("list")
@json_option
@connection_options
def list_stages(as_json: bool, connection: ConnectionOptions) -> None:
    """List stages with their state, lag and numbers of records.

    A stage appears when it is deployed, and stays until you delete it. DEAD-LETTERS counts the letters that it has not
    processed again. BUSY is the part of the last minute that the workers spent in your function, and BATCH is the mean
    number of records in a call. The LAG of a source of files counts files.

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


def _print_stages(stages: Sequence[StageStatus]) -> None:
    from rayqueue.common.health.stages import activity_cells

    numeric = ("WORKERS", "LAG", "IN", "OUT", "DEAD-LETTERS", "BUSY", "BATCH")
    has_versions = any(stage.version for stage in stages)
    rows = [
        (
            *(stage.group_id, stage.name or None, stage.state, stage.source, _target_text(stage) or None),
            *(stage.workers, stage.lag, stage.records_in, stage.records_out, stage.waiting_dead_letters),
            *activity_cells(stage),
            *([printable(stage.version) or None] if has_versions else []),
        )
        for stage in stages
    ]
    headers = ("GROUP", "NAME", "STATE", "SOURCE", "TARGET", *numeric, *(["VERSION"] if has_versions else []))
    output.table(headers, rows, right=numeric)
    for stage in stages:
        if stage.reason:
            output.info(printable(f"{stage.label}: {stage.reason}"))


def _target_text(stage: StageStatus) -> str:
    """Return the targets as one word, or "" if they are unknown."""
    return "(sink)" if stage.is_sink else stage.target


@stage_commands.command()
@click.argument("name")
@json_option
@connection_options
def describe(name: str, as_json: bool, connection: ConnectionOptions) -> None:
    """Show a stage with its state, its workers and its last error.

    If the stage has a problem, the command shows the reason and the way out. The last error remains after the stage has
    recovered, until you deploy it again.

    Examples:

    \b
        rayqueue stage describe embed
    """
    with connection.admin() as admin:
        stage = admin.describe_stage(name)
        # The advice for a wait and for dead letters depends on the rest of the pipeline.
        is_waiting = stage.waiting_for or stage.state == "waiting"
        stages = admin.list_stages() if is_waiting or stage.waiting_dead_letters else []
        topics = admin.describe_topics() if stage.waiting_dead_letters else []
        group = admin.describe_group(stage.group_id)
    if as_json:
        output.write_json({**stage.to_dict(), "members": group.to_dict()["members"]})
        return
    _print_fields(stage)
    if group.members:
        _print_workers(stage, group)
    if stage.deployments and not stage.ledger:
        output.write("")
        rows = [
            (
                one["number"],
                output.time_text(one["deployed_ms"]),
                printable(one["function"]),
                printable(one["version"]) or None,
                "failed" if one["has_failed_trial"] else None,
            )
            for one in stage.deployments
        ]
        output.table(("DEPLOYMENT", "TIME", "FUNCTION", "VERSION", "TRIAL"), rows)
    if stage.error:
        output.write("\nLast error:")
        for line in stage.error.rstrip().split("\n"):
            output.write(f"  {printable(line)}")
    keys = {topic.name: topic.key_column or "" for topic in topics if "compact" in topic.configs["cleanup.policy"]}
    _print_advice(stage, group, name, stages, keys)


def _print_fields(stage: StageStatus) -> None:
    workers = f"{stage.workers} running, {stage.pending_workers} pending, {stage.restarts} replaced"
    lag = output.count_text(stage.lag, stage.lag_unit)
    letters = f"{stage.waiting_dead_letters:,} waiting, {stage.resent:,} processed again"
    if stage.is_resending:
        letters += ". The stage has not finished the letters that were resent."
    fields = {
        "Name": stage.name,
        "Group": stage.group_id,
        "State": stage.state,
        "Reason": stage.reason,
        "Version": stage.version,
        "Trial": "It has not committed a result yet." if stage.is_on_trial else "",
        "Previous version": "" if stage.previous_version is None else stage.previous_version or "(no label)",
        "Deployed": output.time_text(stage.deployed_ms),
        "Source": stage.source,
        "Ledger": stage.ledger,
        "Target": _target_text(stage),
        "Concurrency": stage.concurrency and _concurrency_text(*stage.concurrency),
        "Workers": workers,
        "Busy": "" if stage.busy_fraction is None else f"{stage.busy_fraction:.0%} of the last minute",
        "Mean batch size": "" if stage.mean_batch_size is None else f"{stage.mean_batch_size:,.1f} records",
        "Lag": f"{lag}, and an open transaction holds back more" if stage.is_blocked else lag,
        "Oldest waiting": f"{stage.lag_seconds:,.0f} s" if stage.lag_seconds else "",
        "Time to catch up": f"{stage.catch_up_seconds:,.0f} s" if stage.catch_up_seconds else "",
        "Missed records": f"{stage.missed_records:,}" if stage.missed_records else "",
        "Records": f"{stage.records_in:,} in, {stage.records_out:,} out",
        "Ignored files": f"{stage.ignored_files:,}" if stage.ignored_files else "",
        "Failed files": f"{stage.failed_files:,}" if stage.kind == "files" else "",
        "Dead-letter topic": stage.dead_letter_topic,
        "Dead letters": letters if stage.dead_letter_topic or stage.dead_letters else "",
    }
    for label, value in fields.items():
        if value:
            output.write(f"{label:<19}{printable(value)}")


def _concurrency_text(minimum: int, maximum: int) -> str:
    return str(minimum) if minimum == maximum else f"{minimum} to {maximum}"


def _print_workers(stage: StageStatus, group: GroupDescription) -> None:
    from rayqueue.client.admin.descriptions import format_partitions

    rows = []
    for member in group.members:
        partitions = format_partitions(member.assignment) or None
        lags = [offset.lag for offset in group.offsets if offset.member_id == member.member_id]
        lag = None if None in lags or stage.ledger else sum(filter(None, lags))
        rows.append((member.client_id, member.host, member.ray_actor_id or None, lag, partitions))
    output.write("")
    output.table(("WORKER", "HOST", "RAY-ACTOR", "LAG", "PARTITIONS"), rows, right=("LAG",))


def _print_advice(
    stage: StageStatus, group: GroupDescription, argument: str, stages: list[StageStatus], keys: dict[str, str]
) -> None:
    """Print the finding and the notes of `rayqueue status`, without the reason and the error that are shown above."""
    from rayqueue.client.admin.group_findings import stage_finding, stage_problem
    from rayqueue.common.health.stages import stage_notes

    problem = stage_problem(stage, group, stages)
    # A paused stage has a reason only if it cannot be resumed, and its note must not advise that.
    stage = replace(stage, reason=stage.reason if stage.state == "paused" else "", error="")
    if problem:
        output.write(output.for_this_cluster(f"\n{stage_finding(stage, group, problem, argument, stages)}"))
    for note in stage_notes(stage, argument, stages, keys):
        output.write(output.for_this_cluster(f"\n{printable(note)}"))


@stage_commands.command()
@click.argument("name")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=1),
    default=20,
    show_default=True,
    metavar="N",
    help="Number of lines from each worker's standard output, and from its standard error. The limit is 1 MiB of each.",
)
@click.option(
    "--ended",
    type=click.IntRange(min=0),
    default=3,
    show_default=True,
    metavar="N",
    help="Number of workers to show that have died or stopped, in addition to the running ones.",
)
@json_option
@connection_options
def logs(name: str, lines: int, ended: int, as_json: bool, connection: ConnectionOptions) -> None:
    """Show the last lines that a stage's workers have printed.

    The command reads Ray's log files on the workers' nodes. It uses the Ray cluster at $RAY_ADDRESS or the one on this
    machine, and does not need its dashboard. The output of a worker is available until its node leaves that cluster.
    'rayqueue stage describe' shows the last traceback.

    Examples:

    \b
        rayqueue stage logs embed
        rayqueue stage logs embed --lines 200 --ended 10
    """
    RAY.require()
    output.reserve_stdout()
    from rayqueue.common.ray import ray_session
    from rayqueue.pipelines.stages.control.worker_logs import find_workers, read_logs

    cluster_id = _find_cluster_id(connection)
    with ray_session.attached():
        workers = find_workers(name, cluster_id)
        if not workers:
            raise StageNotFound(
                f"This Ray cluster has started no worker of a stage {name!r}. Check the name and the state with "
                "'rayqueue stage list'. If the stage runs in another Ray cluster, set RAY_ADDRESS."
            )
        # The workers that have ended first are omitted, and the running ones come last.
        workers.sort(key=lambda worker: (worker.ended_ms is None, worker.ended_ms or worker.started_ms))
        omitted = max(0, sum(worker.ended_ms is not None for worker in workers) - ended)
        found = read_logs(workers[omitted:], lines)
    if as_json:
        output.write_json([vars(log) | {"process": log.process._asdict()} for log in found])
    else:
        for log in found:
            _print_log(log)
    if omitted:
        output.info(f"Pass --ended {ended + omitted} to see {output.count_text(omitted, 'earlier worker')}.")


def _find_cluster_id(connection: ConnectionOptions) -> str | None:
    """Return the id that separates the cluster's stages from others with their names, or None if it is down."""
    try:
        with connection.admin() as admin:
            return admin.describe_cluster().cluster_id
    except BrokerNotAvailable, ClusterNotRunning, RequestTimeout:
        output.info("Warning: the cluster does not respond, so the workers can belong to any stage with this name.")
        return None


def _print_log(log: WorkerLog) -> None:
    process = log.process
    state = "running" if process.ended_ms is None else f"ended at {output.time_text(process.ended_ms)}"
    output.write(f"Worker with PID {process.pid} on {process.host}, {state}:")
    for stream, lines in (("out", log.stdout), ("err", log.stderr)):
        for line in lines:
            output.write(f"  {stream}  {printable(line.expandtabs())}")
    if not log.stdout and not log.stderr:
        output.write(f"  {printable(log.problem) or 'It has printed nothing.'}")


@stage_commands.command()
@click.argument("name")
@click.argument("minimum", metavar="N", type=click.IntRange(min=0))
@click.argument("maximum", metavar="[MAX]", type=click.IntRange(min=1), required=False)
@json_option
@connection_options
def scale(name: str, minimum: int, maximum: int | None, as_json: bool, connection: ConnectionOptions) -> None:
    """Change the number of a stage's workers.

    With MAX, the stage has between N and MAX workers, depending on its lag. It keeps the workers that have loaded their
    model. The command does not wait for new workers, and the next deployment sets the number again.

    Examples:

    \b
        rayqueue stage scale embed 4
        rayqueue stage scale embed 2 8
    """
    maximum = maximum or minimum
    if not maximum:
        raise click.UsageError("N can be 0 only together with MAX. The stage then has no workers while it is idle.")
    if maximum < minimum:
        raise click.UsageError(f"MAX must be at least {minimum}, not {maximum}.")
    with connection.admin() as admin:
        admin.scale_stage(name, (minimum, maximum))
    output.write_result(
        as_json,
        {"name": name, "concurrency": [minimum, maximum]},
        f"Set the concurrency of stage {name} to {_concurrency_text(minimum, maximum)}.",
    )


@stage_commands.command()
@names_argument
@json_option
@connection_options
def pause(names: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """End the workers of stages until you resume them.

    The workers finish their batches and free their resources. A stage stays paused when you deploy it again.

    Examples:

    \b
        rayqueue stage pause load embed
    """
    with connection.admin() as admin:
        _apply_to_each(admin, names, admin.pause_stage, "paused", as_json)


@stage_commands.command()
@names_argument
@json_option
@connection_options
def resume(names: tuple[str, ...], as_json: bool, connection: ConnectionOptions) -> None:
    """Let paused stages continue.

    After a restart of Ray, deploy them again first.

    Examples:

    \b
        rayqueue stage resume load embed
    """
    with connection.admin() as admin:
        _apply_to_each(admin, names, admin.resume_stage, "resumed", as_json)


@stage_commands.command()
@click.argument("name")
@json_option
@connection_options
def rollback(name: str, as_json: bool, connection: ConnectionOptions) -> None:
    """Return a stage to its previous version.

    That is the last version that has worked, as long as the stage has not been stopped and Ray has not restarted. The
    command waits until it has started. The written results stay until you replay their records.

    Examples:

    \b
        rayqueue stage rollback embed
    """
    interrupted = f"The rollback may continue. Run {advised('stage describe', name)} to see the version."
    with connection.admin() as admin, output.on_interrupt(interrupted):
        if admin.describe_stage(name).previous_version is not None:
            output.info("Waiting for the previous version to start.")
        stage = admin.rollback_stage(name)
    if as_json:
        output.write_json(stage.to_dict())
    else:
        version = f"version {printable(stage.version)}" if stage.version else "its previous version"
        output.write(f"Rolled stage {name} back to {version}. It is {stage.state}.")


def _apply_to_each(
    admin: AdminClient, names: Sequence[str], change: Callable[[str], object], outcome: str, as_json: bool
) -> None:
    """Change each stage once. A misspelled name changes none of them."""
    by_group = {admin.describe_stage(name).group_id: name for name in names}
    for name in by_group.values():
        change(name)
        if not as_json:
            output.write(f"{outcome.capitalize()} stage {name}.")
    if as_json:
        output.write_json({outcome: list(by_group.values())})


def _parse_since(text: str) -> str | datetime:
    return text if text in ("start", "earliest") else parse_datetime(text)


def _ranges_text(ranges: OffsetRanges) -> str:
    """Format ranges with their first and last offsets, such as `0-9,20-29`."""
    return ",".join(f"{start}-{end - 1}" for start, end in ranges) or "-"


@stage_commands.command()
@click.argument("name")
@click.option(
    "--since",
    metavar="POSITION",
    callback=parsed_by(_parse_since),
    help="First record to repeat: start for the oldest one, or a timestamp such as @-1d or @2026-01-31T12:00Z.",
)
@click.option(
    "--deployment", type=int, metavar="N", help="Start where this deployment of 'rayqueue stage describe' has started."
)
@click.option(
    "--until", metavar="TIME", callback=parsed_by(parse_datetime), help="End before this timestamp, such as @-1h."
)
@click.option("--until-deployment", type=int, metavar="N", help="End where this deployment has started.")
@click.option("--force", is_flag=True, help="Repeat the remaining records if the input topic has deleted some.")
@click.option(
    "--out-of-order",
    is_flag=True,
    help="Accept an end although the results reach a sink or a compacted topic, where they can undo later ones.",
)
@click.option("--dry-run", is_flag=True, help="Only show what would be repeated.")
@yes_option
@json_option
@connection_options
def replay(
    name: str,
    since: str | datetime | None,
    deployment: int | None,
    until: datetime | None,
    until_deployment: int | None,
    force: bool,
    out_of_order: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Process records of a stage again.

    The command shows what will be repeated, and moves the stage back in one step. A running stage then continues. It
    appends the new results to its targets, and deletes nothing. The dead letters of the repeated records are retired.
    After a replay with an end, the stage continues where it was.

    Examples:

    \b
        rayqueue stage replay embed --deployment 3
        rayqueue stage replay embed --deployment 2 --until-deployment 3
        rayqueue stage replay embed --since @-1d --yes
    """
    if (since is None) == (deployment is None):
        raise click.UsageError("Pass either --since or --deployment.")
    if until is not None and until_deployment is not None:
        raise click.UsageError("Pass either --until or --until-deployment.")
    with connection.admin() as admin:
        stage = admin.describe_stage(name)
        replay_stage = partial(
            admin.replay_stage,
            name,
            since=since,
            deployment=deployment,
            until=until,
            until_deployment=until_deployment,
            force=force,
            out_of_order=out_of_order,
        )
        changes = replay_stage(dry_run=True)
        if not as_json:
            columns = ("PARTITION", "OFFSET", "NEW-OFFSET")
            rows = [(one.partition, one.before, one.after, _ranges_text(one.repeated or ())) for one in changes]
            output.table((*columns, "REPEATED"), rows, right=columns)
        records = output.count_text(sum(count_offsets(one.repeated or ()) for one in changes), "record")
        output.info(printable(f"The replay repeats up to {records} of {stage.source}."))
        if stage.targets:
            output.info(printable(f"The results are appended to {stage.target}, and the earlier ones remain."))
        if stage.waiting_dead_letters:
            output.info("The dead letters of those records are retired, and can no longer be resent.")
        if not dry_run:
            if not yes:
                confirm(f"Replay stage {name}?")
            with output.on_interrupt("The stage has been moved completely or not at all. Its lag shows which."):
                changes = replay_stage()
            output.info(printable(f"Moved stage {name} back. It is {admin.describe_stage(name).state}."))
    if as_json:
        output.write_json([change.to_dict() for change in changes])


@stage_commands.command()
@click.argument("name")
@yes_option
@json_option
@connection_options
def discard(name: str, yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Give up the waiting dead letters of a stage.

    The status no longer counts them, and a resend skips them. They remain in their topic.

    Examples:

    \b
        rayqueue stage discard embed
    """
    with connection.admin() as admin:
        if not yes:
            letters = output.count_text(admin.describe_stage(name).waiting_dead_letters, "dead letter")
            confirm(f"Discard {letters} of stage {name}?")
        count = admin.discard_dead_letters(name)
    output.write_result(as_json, {"discarded": count}, f"Discarded {output.count_text(count, 'dead letter')}.")


@stage_commands.command()
@names_argument
@click.option(
    "--timeout",
    type=DurationType(),
    default=STOP_TIMEOUT_S,
    show_default=True,
    help="Time that the workers have to commit their current batches before they are killed.",
)
@json_option
@connection_options
def stop(names: tuple[str, ...], timeout: float, as_json: bool, connection: ConnectionOptions) -> None:
    """Stop stages and keep their progress.

    The next deployment continues where this one has stopped. A stage that has failed or is not running also becomes
    stopped, so that 'rayqueue status' no longer reports it.

    If the cluster is unreachable, the command stops a named stage through Ray, unless you pass --bootstrap-servers or
    --name. With several names, --json prints a list.

    Examples:

    \b
        rayqueue stage stop embed
    """
    results = []
    for name in names:
        with output.on_interrupt(INTERRUPT_NOTE):
            stopped = _stop_anywhere(connection, name, timeout)
        results.append(stopped.to_dict())
        if not as_json:
            output.write(f"Stopped stage {name}. It has processed {output.count_text(stopped.records_in, 'record')}.")
    if as_json:
        output.write_json(results if len(names) > 1 else results[0])


def _stop_anywhere(connection: ConnectionOptions, name: str, timeout_s: float) -> StageStatus:
    try:
        with connection.admin() as admin:
            return admin.stop_stage(name, timeout_s)
    except BrokerNotAvailable, ClusterNotRunning, RequestTimeout, StageNotFound:
        # The local Ray cluster can have a stage with this name that belongs to another rayqueue cluster.
        if _has_chosen_cluster() or (stopped := _stop_through_ray(name, timeout_s)) is None:
            raise
        return stopped


def _stop_through_ray(name: str, timeout_s: float) -> StageStatus | None:
    """Stop a named stage through its supervisor. Return None if Ray has no such stage."""
    if RAY.problem():
        return None
    output.reserve_stdout()
    import rayqueue
    from rayqueue.common.ray import ray_session

    try:
        with ray_session.attached():
            return rayqueue.get_stage(name).stop(timeout_s)
    except ClusterNotRunning, StageNotFound:
        return None


def _has_chosen_cluster() -> bool:
    sources = map(click.get_current_context().get_parameter_source, ("bootstrap_servers", "cluster"))
    return ParameterSource.COMMANDLINE in sources


@stage_commands.command()
@names_argument
@yes_option
@json_option
@connection_options
def delete(names: tuple[str, ...], yes: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """Stop stages, and permanently delete their progress.

    The topics remain, except for the ledger of a source. A new stage with the same name starts at the beginning of its
    input, so it writes every result again. Retention no longer keeps the records that the stage has not processed.

    Examples:

    \b
        rayqueue stage delete embed
        rayqueue stage delete embed --yes
    """
    from rayqueue.common.health.stages import release_warning

    with connection.admin() as admin:
        if not yes:
            for stage in map(admin.describe_stage, names):
                records = output.count_text(stage.records_in, "record")
                output.info(printable(f"The stage of group {stage.group_id} is {stage.state} after {records}."))
                output.info("If you deploy it again after the deletion, it processes its input from the beginning.")
                if stage.holds_source:
                    output.info(printable(release_warning(stage)))
            confirm(f"Permanently delete stage {' and stage '.join(names)} with its progress?")
        with output.on_interrupt(INTERRUPT_NOTE):
            _apply_to_each(admin, names, admin.delete_stage, "deleted", as_json)
