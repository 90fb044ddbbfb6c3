// The table of settings that a topic and the cluster share, and the forms that change a setting.

import { request } from "./api.js";
import { badge, field, input, openForm, table } from "./components.js";
import { h } from "./dom.js";

const SCOPES = {
  restart: "A change takes effect after a rolling restart.",
  node: "A change takes effect after the cluster has been shut down and started.",
};

const describe = ({ doc, scope }) => [doc.replaceAll("`", ""), SCOPES[scope]].filter(Boolean).join(" ");

/**
 * Returns a table of settings.
 *
 * @param {string} ownSource The source of the values that have been set at this level: "topic" or "cluster".
 * @param {string|false} path The resource in the API that accepts changes, or false if the visitor cannot make any.
 */
export function settingsTable(settings, ownSource, path) {
  // The token can only be set when the cluster starts.
  const edit = (setting) =>
    setting.name !== "token" &&
    h(
      "button.secondary",
      { type: "button", "aria-label": `Edit ${setting.name}`, onclick: () => editSetting(path, setting) },
      "Edit",
    );
  return table(
    [
      { title: "Setting", cell: (setting) => [h("code", setting.name), h("small.doc", describe(setting))] },
      { title: "Value", cell: ({ value }) => h("code", value) },
      { title: "Source", cell: ({ source }) => badge(source, source === ownSource ? "good" : "neutral") },
      ...(path ? [{ title: "Change", numeric: true, cell: edit }] : []),
    ],
    settings,
  );
}

function editSetting(path, setting) {
  openForm({
    title: `Edit ${setting.name}`,
    action: "Save",
    fields: [
      h("p", describe(setting)),
      field("Value", input("value", { value: setting.value }), "Leave it empty to restore the default."),
    ],
    async submit(values) {
      const settings = { [setting.name]: values.value || null };
      try {
        await request("PATCH", path, { settings });
      } catch (error) {
        if (error.status !== 409) throw error;
        confirmDeletion(path, settings, error.message);
      }
    },
  });
}

function confirmDeletion(path, settings, effect) {
  openForm({
    title: "Confirm the change",
    action: "Change and delete records",
    danger: true,
    fields: [...effect.split("\n"), "You cannot restore deleted records."].map((line) => h("p", line)),
    submit: () => request("PATCH", path, { settings, confirmed: true }),
  });
}
