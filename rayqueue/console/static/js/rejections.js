// The requests that the cluster has recently rejected, for the Overview page and the page of a topic.

import { card, table } from "./components.js";
import { h } from "./dom.js";
import * as format from "./format.js";

const COLUMNS = [
  { title: "Last", cell: ({ time_ms }) => h("time", { title: format.timestamp(time_ms) }, format.clock(time_ms)) },
  { title: "Topic", cell: ({ topic }) => topic || "–" },
  { title: "Error", cell: ({ error }) => error },
  { title: "Count", numeric: true, cell: ({ count }) => format.number(count) },
  { title: "Latest message", cell: ({ message, client }) => h("div.rejection", message, h("small", client)) },
];

export const rejectionsCard = (rejections) =>
  rejections.length > 0 && card("Recently rejected requests", table(COLUMNS, rejections));
