// The stages of map_topic.

import { badge, card, empty, figure, link, live, pagedTable, pageHeader, searchField } from "../components.js";
import { h, patch } from "../dom.js";
import * as format from "../format.js";
import { groupUrl, parameters, topicUrl } from "../router.js";

const TONES = { running: "good", failed: "bad", stopped: "neutral" };

const topic = (title, name) => ({ title, sort: name, cell: (stage) => link(topicUrl(stage[name]), stage[name]) });

const COLUMNS = [
  {
    title: "Group",
    sort: "group_id",
    cell: ({ group_id, name }) => [link(groupUrl(group_id), group_id), name && name !== group_id && badge(name)],
  },
  { title: "State", sort: "state", cell: ({ state }) => badge(state, TONES[state]) },
  topic("Source", "source"),
  topic("Target", "target"),
  figure("Workers", "workers", format.number),
  figure("Lag", "lag", format.number),
  figure("Records in", "records_in", format.number),
  figure("Records out", "records_out", format.number),
  figure("Dead letters", "dead_letters", format.number),
];

const failure = ({ group_id, error }) => h("div.notice.bad", h("strong", group_id), h("pre", error));

export function stagesPage(signal) {
  const [warning, list, errors] = [h("div.status"), h("div"), h("div.stack")];

  function render(listing) {
    const message = "A group coordinator does not respond, so some stages may be missing.";
    patch(warning, !listing.complete && h("div.notice.warning", message));
    if (listing.total) patch(list, pagedTable(COLUMNS, listing));
    else if (parameters().search) patch(list, empty("No stage matches your search"));
    else patch(list, empty("No stages yet", "A stage of ", h("code", "map_topic"), " appears after its first commit."));
    patch(errors, listing.rows.filter((stage) => stage.error).map(failure));
  }

  return [
    pageHeader("Stages"),
    h("div.toolbar", searchField("Search stages")),
    live("/api/stages", render, [warning, card(null, list), errors], signal),
  ];
}
