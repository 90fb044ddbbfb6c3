"""A REST catalog with the restrictions of Iceberg 1.8. It keeps one table in pyiceberg's SQL catalog.

Source: `MetadataUpdateParser` and `TableMetadata.Builder.addSchemaInternal` in Apache Iceberg.
"""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.schema import Schema
from pyiceberg.table import CommitTableRequest

TABLE = ("rayqueue", "rides")


class OldRestCatalog(HTTPServer):
    """Listens on a free port of the loopback interface until it is closed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.uri = f"http://127.0.0.1:{self.server_port}"
        self.tables = SqlCatalog("rest", uri=f"sqlite:///{directory}/rest.db")
        self.tables.create_namespace(TABLE[0])
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()
        self.tables.close()


def _refusal(update: dict[str, Any], last_column_id: int) -> str:
    """Returns why the catalog rejects an update, or ""."""
    if update["action"] == "remove-snapshots" and len(update["snapshot-ids"]) != 1:
        return "An update must remove exactly one snapshot."
    if update["action"] == "add-schema":
        highest_id = Schema.model_validate(update["schema"]).highest_field_id
        if update.get("last-column-id", highest_id) < max(last_column_id, highest_id):
            return "The last column id is too low."
    return ""


class _Handler(BaseHTTPRequestHandler):
    server: OldRestCatalog

    def do_GET(self) -> None:
        if "/tables" not in self.path:  # The configuration or the namespace.
            self._respond(200, {"defaults": {}, "overrides": {}, "namespace": TABLE[:1], "properties": {}})
        elif self.server.tables.table_exists(TABLE):
            table = self.server.tables.load_table(TABLE)
            metadata = json.loads(table.metadata.model_dump_json())
            self._respond(200, {"metadata-location": table.metadata_location, "metadata": metadata})
        else:
            self._fail(404, "NoSuchTableException", "The table does not exist.")

    do_HEAD = do_GET

    def do_POST(self) -> None:
        tables = self.server.tables
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/tables"):
            tables.create_table(TABLE, Schema(), body["location"], properties=body["properties"])
        else:
            table = tables.load_table(TABLE)
            if refusal := "".join(_refusal(update, table.metadata.last_column_id) for update in body["updates"]):
                self._fail(400, "IllegalArgumentException", refusal)
                return
            request = CommitTableRequest.model_validate(body)
            tables.commit_table(table, request.requirements, request.updates)
        self.do_GET()

    def _fail(self, status: int, kind: str, message: str) -> None:
        self._respond(status, {"error": {"code": status, "type": kind, "message": message}})

    def _respond(self, status: int, body: Any) -> None:
        self.send_response(status)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing."""
