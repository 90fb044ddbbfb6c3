// A proxy can serve the console under a sub-path. The scripts use paths without that prefix, such as "/topics", and
// convert them only where they pass them to the browser or receive them from it.

const PREFIX = new URL("../..", import.meta.url).pathname.slice(0, -1);

/** Returns the browser's path for a path of the console. Any other URL stays as it is. */
export const withPrefix = (path) => (path.startsWith("/") ? PREFIX + path : path);

/** Returns the console's path for a path of the browser. */
export const withoutPrefix = (path) => path.slice(PREFIX.length);

// A browser resolves the icon's relative path again whenever the URL changes.
document.querySelector("link[rel=icon]").href = withPrefix("/static/logo.svg");
