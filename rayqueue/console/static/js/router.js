// Every view has a URL. A page keeps its whole state in the path and the query string.

import { url } from "./api.js";
import { withoutPrefix, withPrefix } from "./root.js";

/** Returns the path of the current URL within the console. */
export const currentPath = () => withoutPrefix(location.pathname);

/** Returns the query parameters of the current URL. */
export const parameters = () => Object.fromEntries(new URLSearchParams(location.search));

/** Returns the current URL with some parameters changed. */
export const withParameters = (changes) => url(currentPath(), { ...parameters(), ...changes });

/** Shows the page for a URL. */
export function navigate(target) {
  if (target !== currentPath() + location.search) history.pushState(null, "", withPrefix(target));
  dispatchEvent(new Event("route"));
}

/** Changes parameters of the current URL. The page stays, and reloads its live data. */
export function update(changes) {
  history.replaceState(null, "", withPrefix(withParameters(changes)));
  refresh();
}

/** Makes the page reload its live data. */
export const refresh = () => dispatchEvent(new Event("refresh"));

export const topicUrl = (topic, tab = "") => url(`/topics/${encodeURIComponent(topic)}`, { tab });
export const queueUrl = (name) => `/queues/${encodeURIComponent(name)}`;
export const stageUrl = (id) => url("/stages", { id });
export const groupUrl = (id) => url("/groups", { id });

addEventListener("popstate", () => dispatchEvent(new Event("route")));

addEventListener("click", (event) => {
  const link = event.target.closest("a[href^='/']:not([download]):not([target])");
  if (link && !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey)) {
    event.preventDefault();
    navigate(withoutPrefix(link.getAttribute("href")));
  }
});
