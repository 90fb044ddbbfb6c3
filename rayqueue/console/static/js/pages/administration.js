// The pages for the users, the ACLs and the settings of the cluster.

import { mayOnCluster, request, session, url } from "../api.js";
import {
  badge,
  button,
  card,
  empty,
  field,
  input,
  link,
  live,
  openDeleteForm,
  openForm,
  pagedTable,
  pageHeader,
  searchField,
  select,
} from "../components.js";
import { fill, h, patch } from "../dom.js";
import { parameters } from "../router.js";
import { settingsTable } from "../settings.js";

const mayChange = (operation) => !session.read_only && mayOnCluster(operation);

/** Returns a page with a table whose rows have actions. Only a visitor who may alter the cluster gets the buttons. */
function listPage({ title, noun, path, columns, actions, create, hint }, signal) {
  const list = h("div");
  const canAlter = mayChange("alter");
  const buttons = { title: "Actions", numeric: true, cell: (row) => h("div.actions", actions(row)) };

  function render(listing) {
    if (listing.total) patch(list, pagedTable(canAlter ? [...columns, buttons] : columns, listing));
    else if (parameters().search) patch(list, empty(`No ${noun} matches your search`));
    else patch(list, empty(`No ${noun}s yet`, hint));
  }

  return [
    pageHeader(title, { actions: canAlter && button(`Create ${noun}`, create, "primary") }),
    h("div.toolbar", searchField(`Search ${noun}s`)),
    live(path, render, card(null, list), signal),
  ];
}

// Users

const USERS = {
  title: "Users",
  noun: "user",
  path: "/api/users",
  hint: "A user can do only what its ACLs allow.",
  columns: [
    { title: "User", cell: ({ name }) => name },
    {
      title: "Passwords",
      cell: ({ mechanisms }) => (mechanisms.length ? mechanisms.join(", ") : "None. The user needs a certificate."),
    },
    { title: "Permissions", cell: ({ name }) => link(url("/acls", { search: name }), "View ACLs") },
  ],
  actions: ({ name }) => [
    button("Change password", () => changePassword(name)),
    button("Delete", () => deleteUser(name), "danger"),
  ],
  create: createUser,
};

export const usersPage = (signal) => listPage(USERS, signal);

const passwordInput = (required) => input("password", { type: "password", autocomplete: "new-password", required });

function createUser() {
  openForm({
    title: "Create user",
    action: "Create",
    fields: [
      field("Name", input("name", { required: true })),
      field("Password", passwordInput(false), "Leave it empty if the user logs in only with a certificate."),
    ],
    submit: ({ name, password }) => request("POST", USERS.path, { name, password: password || null }),
  });
}

function changePassword(name) {
  openForm({
    title: `Change the password of ${name}`,
    action: "Save",
    fields: field("New password", passwordInput(true), "This ends the user's sessions in the console."),
    submit: ({ password }) => request("PATCH", url(USERS.path, { id: name }), { password }),
  });
}

function deleteUser(name) {
  openDeleteForm({
    kind: "user",
    name,
    effect: "This ends the user's connections and sessions. Its ACLs remain, and apply to a new user with this name.",
    remove: () => request("DELETE", url(USERS.path, { id: name })),
  });
}

// ACLs

const CONFIGS = ["describe_configs", "alter_configs"];
const OPERATIONS = {
  topic: ["read", "write", "create", "delete", "alter", "describe", ...CONFIGS],
  group: ["read", "delete", "describe", ...CONFIGS],
  transactional_id: ["write", "describe"],
  cluster: ["describe", "create", "alter", "cluster_action", "idempotent_write", ...CONFIGS],
};

function resourceName({ resource_type, pattern_type, name }) {
  if (resource_type === "cluster") return "";
  return [h("code", name), pattern_type === "prefixed" && [" ", badge("prefix")]];
}

const ACL_COLUMNS = [
  { title: "User", sort: "user", cell: ({ user }) => user },
  {
    title: "Permission",
    sort: "permission",
    cell: ({ permission }) => badge(permission, permission === "allow" ? "good" : "bad"),
  },
  { title: "Operation", sort: "operation", cell: ({ operation }) => operation },
  { title: "Resource", sort: "resource_type", cell: ({ resource_type }) => resource_type },
  { title: "Name", sort: "name", cell: resourceName },
  { title: "Host", sort: "host", cell: ({ host }) => host },
];

const ACLS = {
  title: "ACLs",
  noun: "ACL",
  path: "/api/acls",
  hint: "A user without an ACL can do nothing. The token needs none.",
  columns: ACL_COLUMNS,
  actions: (acl) => button("Delete", () => deleteAcl(acl), "danger"),
  create: createAcl,
};

export const aclsPage = (signal) => listPage(ACLS, signal);

const options = (values) => values.map((value) => [value, value]);

function createAcl() {
  const details = h("div.stack");
  function showDetails(type) {
    fill(
      details,
      field("Operation", select("operation", options([...OPERATIONS[type], "all"]))),
      type !== "cluster" &&
        h(
          "div.columns",
          field("Name", input("name", { required: true, placeholder: "A name, a prefix or *" })),
          field("Pattern", select("pattern_type", options(["literal", "prefixed"]))),
        ),
    );
  }
  const onchange = (event) => showDetails(event.target.value);
  showDetails("topic");
  openForm({
    title: "Create ACL",
    action: "Create",
    fields: [
      field("User", input("user", { required: true }), "The name * stands for all users."),
      h(
        "div.columns",
        field("Permission", select("permission", options(["allow", "deny"]))),
        field("Resource", select("resource_type", options(Object.keys(OPERATIONS)), "topic", { onchange })),
      ),
      details,
      field("Host", input("host", { value: "*", required: true }), "The IP address of the client, or * for any."),
    ],
    submit: (acl) => request("POST", ACLS.path, acl),
  });
}

function deleteAcl(acl) {
  const effect =
    acl.permission === "allow"
      ? "This ends the connections that depend on the ACL."
      : "Other ACLs may then allow the operation.";
  const row = ({ title, cell }) => h("div", h("strong", `${title}: `), cell(acl));
  openForm({
    title: "Delete the ACL",
    action: "Delete ACL",
    danger: true,
    fields: [h("div", ACL_COLUMNS.map(row)), h("p", effect)],
    submit: () => request("DELETE", url(ACLS.path, acl)),
  });
}

// Settings

export function settingsPage(signal) {
  const [path, list] = ["/api/settings", h("div")];

  function render(settings) {
    if (settings.length) patch(list, settingsTable(settings, "cluster", mayChange("alter_configs") && path));
    else patch(list, empty("No setting matches your search"));
  }

  return [
    pageHeader("Settings"),
    h("div.toolbar", searchField("Search settings")),
    live(path, render, card(null, list), signal),
  ];
}
