// The files of a source that wait or need a person, and the action that reads them again.

import { get, request, url } from "./api.js";
import { badge, button, card, empty, errorBox, field, openForm, select, table, writeButton } from "./components.js";
import { h, patch } from "./dom.js";
import * as format from "./format.js";

// The server reads the whole ledger for each list, so the card reloads by itself only after this pause.
const RELOAD_PAUSE_MS = 30000;

const TONES = { waiting: "neutral", failed: "bad", changed: "warning", missing: "warning" };

const ROW_CHOICES = [
  ["missing", "Missing rows"],
  ["all", "All rows"],
  ["none", "No rows"],
  ["delete", "Delete the record"],
];
const EFFECTS = [
  ["Missing rows", " reads only the rows that the target lacks. The rows that it already has must be unchanged."],
  ["All rows", " reads the file from its start. The target then has the earlier rows twice."],
  ["No rows", " accepts the file as it is. The target never receives the missing rows."],
  ["Delete the record", " confirms the deletion of a missing file. It applies only to a source that tracks changes."],
];

/** Returns a card with the files of a source, and the function that receives each new description of the source. */
export function filesCard(id, signal) {
  const list = h("div", h("p.loading.padded", "Loading…"));
  const outcome = h("div.optional", { role: "status" });
  let figures;
  let listedFigures;
  let pauseEndMs = 0;
  let loads = Promise.resolve();

  function reload() {
    listedFigures = figures;
    pauseEndMs = Infinity;
    loads = loads.then(load);
  }

  async function load() {
    try {
      patch(list, content(await get("/api/stage/files", { id }, signal)));
    } catch (error) {
      listedFigures = undefined; // The first sample after the pause causes another attempt.
      if (!signal.aborted) patch(list, h("div.padded", errorBox(error)), footer(""));
    }
    pauseEndMs = Date.now() + RELOAD_PAUSE_MS;
  }

  const footer = (text, action) =>
    h("div.table-footer", h("span", text), h("div.actions", button("Reload", reload), action));

  function content({ rows, total, may_retry }) {
    const time = `at ${format.clock(Date.now())}`;
    if (!total) return [empty("No file is waiting or has a problem"), footer(`Listed ${time}`)];
    const canRetry = (file) => may_retry && file.state !== "waiting";
    const columns = [
      { title: "Path", cell: ({ path }) => h("code", path) },
      { title: "State", cell: ({ state }) => badge(state, TONES[state]) },
      { title: "Size", numeric: true, cell: ({ size }) => format.bytes(size) },
      { title: "Rows", numeric: true, cell: (file) => format.number(file.rows) },
      { title: "Failed rows", numeric: true, cell: ({ failed_rows }) => format.number(failed_rows) },
      { title: "Error", cell: ({ error }) => h("span.error-text", { title: error }, error || format.UNKNOWN) },
      { title: "", numeric: true, cell: (file) => canRetry(file) && writeButton("Retry", () => retry(file)) },
    ];
    const count = format.count(total, "file");
    const text = rows.length < total ? `The first ${rows.length} of ${count} ${time}` : `${count} ${time}`;
    const retryAll = rows.some(canRetry) && writeButton("Retry all", () => retry(null), "primary");
    return [table(columns, rows), footer(text, retryAll)];
  }

  /** Without a file, the action applies to every file with a problem. */
  function retry(file) {
    openForm({
      title: file ? `Retry ${file.path}` : "Retry all files with a problem",
      action: file ? "Retry file" : "Retry files",
      fields: [
        field("Rows to read", select("rows", ROW_CHOICES, "missing")),
        EFFECTS.map(([choice, effect]) => h("p", h("strong", choice), effect)),
        h("p", "If the source is not running, the request waits until you deploy it."),
      ],
      async submit({ rows }) {
        const body = { file_id: file?.id ?? null, rows };
        const { retried } = await request("POST", url("/api/stage/files/retry", { id }), body);
        patch(outcome, h("div.padded", h("div.notice", `Requested the retry of ${format.count(retried, "file")}.`)));
        reload();
      },
    });
  }

  function update({ lag, failed_files, records_in }) {
    figures = [lag, failed_files, records_in].join();
    if (figures !== listedFigures && Date.now() >= pauseEndMs) reload();
  }

  return { element: card("Files", outcome, list), update };
}
