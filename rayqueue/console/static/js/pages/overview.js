// The Overview page: the health, the traffic, the map of the cluster and its timeline.

import { trafficCharts } from "../chart.js";
import { badge, card, empty, link, live, pageHeader, stat } from "../components.js";
import { h, patch } from "../dom.js";
import * as format from "../format.js";
import { rejectionsCard } from "../rejections.js";
import { restartsCard } from "../restarts.js";
import { groupUrl, queueUrl, stageUrl, topicUrl } from "../router.js";

const ROLES = { leader: "Leader", follower: "Follower", lagging: "Out of sync", offline: "No leader" };
const TONES = { info: "neutral", warning: "warning", error: "bad" };
const MAX_LINKS = 8;

export function overviewPage(signal) {
  const [summary, map, timeline] = [h("div.stack"), h("div.map"), h("div")];
  const charts = trafficCharts(signal);
  const legend = h(
    "span.legend",
    Object.entries(ROLES).map(([role, label]) => h(`span.key.${role}`, label)),
  );

  function render(data) {
    const notices = [health(data), deadLetters(data), pausedStages(data)];
    patch(summary, ...notices, stats(data), restartsCard(data.restarts), rejectionsCard(data.rejections));
    patch(map, data.nodes.map(node));
    patch(timeline, events(data.events));
    charts.draw(data.history);
  }

  const content = [summary, charts.element, card(["Nodes and replicas", legend], map), card("Timeline", timeline)];
  return [pageHeader("Overview"), live("/api/overview", render, content, signal)];
}

const health = ({ healthy, health, problems, upgrade_advice }) =>
  h(
    `div.notice.health.${healthy ? "good" : "warning"}`,
    { role: "status" },
    h("strong", h(`span.dot.${healthy ? "good" : "warning"}`), health),
    problems.length > 0 &&
      h(
        "ul",
        problems.map((problem) => h("li", problem)),
      ),
    upgrade_advice && h("p", upgrade_advice),
  );

/** Returns a notice about work that waits for a person, although the cluster may be healthy. */
const reminder = (title, items) =>
  items.length > 0 &&
  h(
    "div.notice.warning.reminder",
    h("strong", `${title}: `),
    items.slice(0, MAX_LINKS).map((item, index) => [index > 0 && ", ", item]),
    items.length > MAX_LINKS && ` and ${format.number(items.length - MAX_LINKS)} more`,
  );

const stageLink = ({ group_id, label }) => link(stageUrl(group_id), label);

function deadLetters({ waiting_stages, queue_letters }) {
  const item = (count, kind, owner) => [`${format.number(count)} in ${kind} `, owner];
  const stages = waiting_stages.filter((stage) => stage.letters > 0);
  return reminder("Waiting dead letters", [
    ...stages.map((stage) => item(stage.letters, "stage", stageLink(stage))),
    ...Object.entries(queue_letters).map(([name, count]) => item(count, "queue", link(queueUrl(name), name))),
  ]);
}

const pausedStages = ({ waiting_stages }) =>
  reminder("Paused stages", waiting_stages.filter(({ state }) => ["pausing", "paused"].includes(state)).map(stageLink));

const stats = (data) =>
  h(
    "dl.stats",
    stat("Produced", format.rate(data.rates?.records_in), format.byteRate(data.rates?.bytes_in)),
    stat("Consumed", format.rate(data.rates?.records_out), format.byteRate(data.rates?.bytes_out)),
    stat("Consumer lag", format.number(data.lag), data.lag > 0 && `up to ${format.duration(data.lag_s)} behind`),
    stat("Topics", link("/topics", format.number(data.topics)), format.count(data.partitions, "partition")),
    stat("Groups", link("/groups", format.number(data.groups))),
    stat("Release", data.releases.join(", "), data.feature_level > 0 && `feature level ${data.feature_level}`),
    data.backup && backup(data.backup),
  );

const backup = ({ age_ms, size, is_overdue }) =>
  stat(
    "Last backup",
    age_ms === null ? "None yet" : `${format.duration(age_ms / 1000)} ago`,
    is_overdue ? "overdue" : format.bytes(size),
  );

function node({ node_id, brokers, coordinators }) {
  const coordinator = ({ id, role, state, release }) =>
    state === "running" ? badge(`Coordinator ${id}: ${role} · ${release}`) : badge(`Coordinator ${id}: ${state}`, "bad");
  return h(
    "section.node",
    h("header", h("span", { title: node_id }, `Ray node ${node_id.slice(0, 8)}`), coordinators.map(coordinator)),
    h("div.brokers", brokers.map(broker)),
  );
}

function broker(data) {
  const isDegraded = data.state === "online" && data.has_problem;
  const tone = data.state === "online" ? (isDegraded ? "warning" : "good") : data.alive ? "warning" : "bad";
  const chip =
    (topic) =>
    ([partition, role]) =>
      h(`span.chip.${role}`, { title: `${topic}-${partition}: ${ROLES[role]}` }, partition);
  const topic = ({ name, replicas, more_replicas }) =>
    h(
      "div.replicas",
      h("a", { href: topicUrl(name), title: name }, name),
      h("div.chips", replicas.map(chip(name)), more_replicas > 0 && h("small", `+${format.number(more_replicas)}`)),
    );
  return h(
    "article.broker",
    { "aria-label": `Broker ${data.broker_id}` },
    h("header", h("h3", `Broker ${data.broker_id}`), badge(isDegraded ? "degraded" : data.state, tone)),
    h("small", [`${data.host}:${data.port}`, data.zone, data.releases.join(", ")].filter(Boolean).join(" · ")),
    h(
      "small",
      { title: "These counts include internal topics." },
      `Leads ${format.number(data.leads)} of ${format.count(data.replicas, "replica")} · ${format.bytes(data.log_bytes)}`,
    ),
    data.disk_total_bytes > 0 &&
      h("small", `Disk: ${format.bytes(data.disk_free_bytes)} free of ${format.bytes(data.disk_total_bytes)}`),
    data.scrubber && scrubber(data.scrubber),
    data.topics.map(topic),
    data.more_topics > 0 && h("small", `and ${format.count(data.more_topics, "other topic")}`),
  );
}

function scrubber({ progress, finished_ms, findings, failures }) {
  const isBetweenPasses = progress === 1 && finished_ms !== null;
  let state = `has checked ${Math.floor(progress * 100)}%`;
  if (progress === null) state = "is off";
  else if (isBetweenPasses) state = `finished ${format.timestamp(finished_ms)}`;
  const parts = [
    `Scrubber ${state}`,
    findings > 0 && format.count(findings, "damaged log"),
    failures > 0 && format.count(failures, "skipped log"),
  ];
  const title = "The scrubber checks the closed segments for damage. Its counts restart with the replica actors.";
  return h("small", { title }, parts.filter(Boolean).join(" · "));
}

function events(list) {
  if (!list.length) return empty("No events yet", "Elections, changes of in-sync replicas and rebalances appear here.");
  const entry = ({ time_ms, kind, severity, message, topic, group }) =>
    h(
      "li",
      h("time", { title: format.timestamp(time_ms) }, format.clock(time_ms)),
      h("span", badge(kind === "isr" ? "ISR" : kind, TONES[severity])),
      h(
        "span",
        message,
        " ",
        group ? link(groupUrl(group), "View group") : topic && link(topicUrl(topic), "View topic"),
      ),
    );
  return h("ol.timeline", { tabindex: 0 }, list.map(entry));
}
