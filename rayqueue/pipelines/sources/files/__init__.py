"""The source of `ingest_files`."""

from rayqueue.pipelines.sources.files.source import FileOptions, FileSource
from rayqueue.pipelines.sources.ledger_input import LedgerInput
from rayqueue.pipelines.sources.target import Target
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.waiting import ClusterWait
from rayqueue.pipelines.stages.worker.output import OutputProducer


def open_source(spec: StageSpec, producer: OutputProducer, wait: ClusterWait) -> LedgerInput:
    """Implements `StageSpec.open_source`. Ray's pickles of a running source name this module, so it must stay here."""
    options = FileOptions(**spec.source_options)
    source = FileSource(spec, options, options.open_store(), Target(spec, producer, wait))
    return LedgerInput(spec, source, options.poll_interval)
