"""The API behind the Transactions page."""

from __future__ import annotations

from itertools import groupby
from operator import attrgetter

import msgspec
from aiohttp import web

from rayqueue.client.admin.descriptions import number_spans
from rayqueue.client.admin.transactions import HANGING, TransactionDescription
from rayqueue.common.health.status import LONG_TRANSACTION_S
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.console.http import json_response, read_id, read_query
from rayqueue.console.listing import Json, Listing, page_of, sort_rows
from rayqueue.console.visibility import respond_after_change, visible_sample
from rayqueue.console.visitor import VISITOR, on_cluster, on_id, requires

routes = web.RouteTableDef()

_TRANSACTION_COLUMNS = {name: attrgetter(name) for name in ("transactional_id", "state", "age_s", "timeout_s")}


def _summarize_transaction(transaction: TransactionDescription) -> Json:
    return {
        **{name: value(transaction) for name, value in _TRANSACTION_COLUMNS.items()},
        "is_long": (transaction.age_s or 0) >= LONG_TRANSACTION_S,
        "is_abortable": transaction.is_abortable,
        "producer_id": str(transaction.producer_id),  # The id of a writer exceeds JavaScript's exact integers.
        "operations": VISITOR.get().operations(ResourceType.TRANSACTIONAL_ID, transaction.transactional_id),
        "groups": transaction.groups,
        "topics": [
            {"name": name, "partitions": number_spans([one.partition for one in partitions])}
            for name, partitions in groupby(transaction.partitions, attrgetter("topic"))
        ],
    }


@routes.get("/api/transactions")
@requires()
async def list_transactions(request: web.Request) -> web.Response:
    """Returns one page of open transactions. `complete` is false while a transaction coordinator does not respond."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    found = [one for one in sample.transactions if listing.search.lower() in one.transactional_id.lower()]
    page = page_of(sort_rows(found, listing, _TRANSACTION_COLUMNS), listing, _summarize_transaction)
    return json_response({**page, "complete": sample.transactions_complete})


@routes.post("/api/transactions/abort")
@requires(on_id(Operation.WRITE, ResourceType.TRANSACTIONAL_ID))
async def abort_transaction(request: web.Request) -> web.Response:
    """Aborts the open transaction of a transactional id."""
    await VISITOR.get().admin.abort_transaction(read_id(request))
    return await respond_after_change(request)


class _Producer(msgspec.Struct):
    producer_id: int


@routes.post("/api/transactions/abort-hanging")
@requires(on_cluster(Operation.ALTER))
async def abort_hanging_transaction(request: web.Request) -> web.Response:
    """Aborts the hanging transactions in the partitions and groups that a producer without a known id blocks."""
    producer_id = read_query(request, _Producer).producer_id
    admin = VISITOR.get().admin
    for transaction in await admin.list_transactions():
        if transaction.state == HANGING and transaction.producer_id == producer_id:
            for partition in transaction.partitions:
                await admin.abort_transaction(partition=partition)
            for group in transaction.groups:
                await admin.abort_transaction(group=group)
    return await respond_after_change(request)
