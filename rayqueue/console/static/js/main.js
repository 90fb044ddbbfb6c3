// Starts the console: the login, the frame around the pages, and the stream that keeps them up to date.

import { get, request, session } from "./api.js";
import { badge, button, empty, errorBox, field, form, input, link, pageHeader } from "./components.js";
import { fill, h, patch } from "./dom.js";
import { groupPage, groupsPage } from "./pages/groups.js";
import { messagesPage } from "./pages/messages.js";
import { overviewPage } from "./pages/overview.js";
import { queryPage } from "./pages/query.js";
import { queuePage, queuesPage } from "./pages/queues.js";
import { stagesPage } from "./pages/stages.js";
import { topicPage, topicsPage } from "./pages/topics.js";
import { transactionsPage } from "./pages/transactions.js";
import { parameters, refresh } from "./router.js";

const RECONNECT_MS = 1000;
const SECTIONS = {
  "": "Overview",
  topics: "Topics",
  messages: "Messages",
  query: "Query",
  groups: "Groups",
  queues: "Queues",
  stages: "Stages",
  transactions: "Transactions",
};

const brand = () => h("span.brand", h("img", { src: "/static/logo.svg", alt: "" }), "rayqueue");

/** Returns the content for the current URL. The signal ends the page's requests when the user leaves it. */
function page(signal) {
  const [, section, name] = location.pathname.split("/");
  if (section === "") return overviewPage(signal);
  if (section === "topics") return name ? topicPage(name, signal) : topicsPage(signal);
  if (section === "messages") return messagesPage(signal);
  if (section === "query") return queryPage(signal);
  if (section === "groups") return parameters().id ? groupPage(parameters().id, signal) : groupsPage(signal);
  if (section === "queues") return name ? queuePage(name, signal) : queuesPage(signal);
  if (section === "stages") return stagesPage(signal);
  if (section === "transactions") return transactionsPage(signal);
  return [pageHeader("Page not found"), empty("This page does not exist.", link("/", "Go to the overview"))];
}

function showConsole() {
  const navigation = h("nav", { "aria-label": "Sections" });
  const connection = h("div.connection", { role: "status" });
  const main = h("main", { id: "content", tabindex: -1 });
  const skip = (event) => {
    event.preventDefault(); // A change of the fragment would show the page again.
    main.focus();
  };
  fill(
    document.body,
    h("a.skip", { href: "#content", onclick: skip }, "Skip to the content"),
    h(
      "aside",
      link("/", brand()),
      navigation,
      h(
        "footer",
        connection,
        h("div.cluster", `Cluster ${session.cluster}`, session.read_only && badge("Read-only")),
        h("div.actions", button("Switch theme", switchTheme), session.token_required && button("Log out", logOut)),
      ),
    ),
    main,
  );

  let controller;
  async function route() {
    const section = location.pathname.split("/")[1];
    const isFirst = !controller;
    controller?.abort();
    const { signal } = (controller = new AbortController());
    document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
    const entry = ([path, title]) => h("a", { href: `/${path}`, "aria-current": path === section && "page" }, title);
    patch(navigation, Object.entries(SECTIONS).map(entry));
    let content;
    try {
      content = await page(signal);
    } catch (error) {
      content = [pageHeader(SECTIONS[section]), errorBox(error)];
    }
    if (signal.aborted) return;
    fill(main, content);
    if (!isFirst) main.focus({ preventScroll: true });
  }
  addEventListener("route", route);
  route();
  followChanges(connection);
}

/** Refreshes the page after every change. A hidden tab disconnects, because browsers allow only six connections. */
function followChanges(indicator) {
  let source, timer;
  function connect() {
    clearTimeout(timer);
    source?.close();
    if (document.hidden) return;
    source = new EventSource("/api/changes");
    source.addEventListener("change", () => {
      patch(indicator, h("span.dot.good"), "Live");
      refresh();
    });
    source.onerror = () => {
      patch(indicator, h("span.dot.bad"), "Reconnecting…");
      refresh();
      source.close();
      timer = setTimeout(connect, RECONNECT_MS);
    };
  }
  document.addEventListener("visibilitychange", connect);
  connect();
}

function switchTheme() {
  const { dataset } = document.documentElement;
  dataset.theme = dataset.theme === "dark" ? "light" : "dark";
  localStorage.setItem("theme", dataset.theme);
  refresh(); // The charts read their colors when they are drawn.
}

async function logOut() {
  await request("DELETE", "/api/session");
  location.reload();
}

function showLogin() {
  const errors = h("div");
  async function logIn({ token }) {
    try {
      await request("POST", "/api/session", { token });
      location.reload();
    } catch (error) {
      fill(errors, errorBox(error));
    }
  }
  const token = input("token", { type: "password", required: true, autocomplete: "current-password" });
  const hint = "The command `rayqueue start` prints the token, and `rayqueue console` logs you in automatically.";
  const fields = [field("Access token", token, hint), errors, h("button.primary", "Log in")];
  fill(document.body, h("main.login", form("form.card.stack", logIn, h("h1", brand()), fields)));
  token.focus();
}

try {
  Object.assign(session, await get("/api/session"));
  if (session.authenticated) showConsole();
  else showLogin();
} catch (error) {
  fill(document.body, h("main.login", errorBox(error)));
}
