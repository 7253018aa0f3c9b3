// Entry point: views, connection status, sign-in, themes and shortcuts.

import { ApiError, Poller, api } from "./api.js";
import { showCluster, startScraping } from "./cluster.js";
import { byId, clock, el, printable, setAttribute, setChildren, setText } from "./dom.js";
import { keys, titleOf } from "./keys.js";
import { pollLocks } from "./locks.js";
import { consoleLink, router } from "./router.js";

const POLL_MS = 500;
const VIEWS = ["cluster", "keys", "locks"];

let route = null;
let leader = "connecting";

function title() {
  document.title = `${route.view === "keys" ? titleOf(route) : printable(leader)} · RaftKV`;
}

function show(next) {
  route = next;
  const { view } = route;
  title();
  for (const each of VIEWS) {
    const isShown = each === view;
    byId(`view-${each}`).hidden = !isShown;
    const tab = byId(`tab-${each}`);
    setAttribute(tab, "aria-selected", String(isShown));
    tab.tabIndex = isShown ? 0 : -1;
  }
  keys.show(route);
  pollLocks();
}

for (const view of VIEWS) {
  const tab = byId(`tab-${view}`);
  tab.addEventListener("click", () => router.go({ view }));
  tab.addEventListener("keydown", async (event) => {
    if (event.key !== "ArrowLeft" && event.key !== "ArrowRight") return;
    const other = VIEWS.at((VIEWS.indexOf(view) + (event.key === "ArrowLeft" ? -1 : 1)) % VIEWS.length);
    await router.go({ view: other });
    byId(`tab-${other}`).focus();
  });
}

let homeName = null; // name of the node that served the page

function link(state, text) {
  setAttribute(byId("link"), "data-state", state);
  setText(byId("link-text"), text);
}

function banner(...parts) {
  const box = byId("banner");
  const next = el("p", {}, ...parts);
  if (box.textContent !== next.textContent) setChildren(box, ...next.childNodes);
  box.hidden = !parts.length;
}

const poller = new Poller(POLL_MS);
poller.addEventListener("sample", ({ detail: sample }) => {
  const { status, isHome, base } = sample;
  leader = sample.cluster.leader_name ?? "no leader";
  title();
  if (isHome) {
    homeName = status.name;
    const isRunning = status.state === "running";
    const hasLeader = sample.cluster.leader !== null;
    link(isRunning && hasLeader ? "ok" : "warn", isRunning ? `live from ${status.name}${hasLeader ? "" : ", no leader"}` : `${status.name}: ${status.state}`);
    banner(...status.warnings.length ? [`${status.name}: ${status.warnings.join("; ")}`] : []);
  } else {
    link("warn", `live from ${status.name}`);
    banner(`${homeName}, which served this page, is not responding. Showing the cluster from ${status.name}; to work with keys or locks, `, consoleLink(base, "open its console in a new tab"), ".");
  }
  keys.editor.setOutage(isHome ? null : { name: status.name, base });
  showCluster(sample);
  if (byId("sign-in").open && isHome) byId("sign-in").close();
  byId("sign-out").hidden = api.token === null;
});
poller.addEventListener("unreachable", ({ detail }) => {
  link("bad", "not responding");
  keys.editor.setOutage({});
  banner(`${homeName ?? "The node"} has not responded since ${clock(detail.since)}, and no other member can be reached. The data below is out of date. Retrying.`);
});
poller.addEventListener("refused", ({ detail: problem }) => {
  link("bad", problem.status === 401 ? "signed out" : "refused");
  if (problem.status !== 401) banner(`Request rejected: ${problem.message}`);
});
poller.addEventListener("paused", () => link("wait", "paused"));
startScraping();

const dialog = byId("sign-in");
const notAccepted = (why) => `Not accepted: ${why ?? "no reason given"}.`;
api.addEventListener("token-needed", ({ detail }) => {
  if (dialog.open) return;
  setText(byId("sign-in-error"), api.token === null ? "" : notAccepted(detail));
  byId("token").value = "";
  dialog.showModal();
});
dialog.addEventListener("cancel", (event) => event.preventDefault());
dialog.querySelector("form").addEventListener("submit", async (event) => {
  event.preventDefault();
  const token = byId("token").value.trim();
  if (!/^[\x21-\x7e]+$/.test(token)) return setText(byId("sign-in-error"), "A token must consist of printable ASCII characters.");
  setText(byId("sign-in-error"), "");
  const before = api.token;
  api.token = token;
  try {
    await api.json("v1/status");
    api.setToken(token);
    byId("token").value = "";
    dialog.close();
  } catch (error) {
    api.token = before;
    setText(byId("sign-in-error"), error instanceof ApiError && error.status === 401 ? notAccepted(error.message) : error.message);
  }
});
byId("sign-out").addEventListener("click", async () => {
  if (keys.editor.isEdited && !(await keys.close())) return;
  api.setToken(null);
  location.reload(); // clears everything that was read with the token
});

const THEMES = { auto: "Auto theme", light: "Light theme", dark: "Dark theme" };

function applyTheme(theme) {
  if (theme === "auto") document.documentElement.removeAttribute("data-theme");
  else document.documentElement.setAttribute("data-theme", theme);
  setText(byId("theme-name"), THEMES[theme]);
}

const storedTheme = localStorage.getItem("raftkv-theme");
let theme = storedTheme in THEMES ? storedTheme : "auto";
applyTheme(theme);
byId("theme").addEventListener("click", () => {
  const names = Object.keys(THEMES);
  theme = names[(names.indexOf(theme) + 1) % names.length];
  localStorage.setItem("raftkv-theme", theme);
  applyTheme(theme);
});

const SHORTCUTS = {
  1: ["show the cluster", () => router.go({ view: "cluster" })],
  2: ["show the keys", () => router.go({ view: "keys" })],
  3: ["show locks and leases", () => router.go({ view: "locks" })],
  f: ["search", async () => (await router.go({ view: "keys" }), byId("search").focus())],
  "/": ["filter by prefix", async () => (await router.go({ view: "keys" }), byId("prefix").focus())],
  n: ["new key", () => keys.create()],
  u: ["go to the parent folder", () => keys.isShown && keys.up()],
  e: ["edit the value", () => keys.editor.focus()],
  t: ["switch the theme", () => byId("theme").click()],
  "?": ["show this help", () => byId("shortcuts").showModal()],
};
const OTHER_KEYS = { "↑ ↓": "move through the list", Enter: "open a key or folder", "Ctrl S": "save the value", Esc: "leave a field, or close the key" };

for (const [key, [text]] of Object.entries(SHORTCUTS)) byId("shortcut-list").append(el("dt", {}, el("kbd", {}, key)), el("dd", {}, text));
for (const [key, text] of Object.entries(OTHER_KEYS)) byId("shortcut-list").append(el("dt", {}, el("kbd", {}, key)), el("dd", {}, text));
byId("help").addEventListener("click", () => byId("shortcuts").showModal());

document.addEventListener("keydown", (event) => {
  if (document.querySelector("dialog[open]")) return;
  if ((event.ctrlKey || event.metaKey) && event.key.toLowerCase() === "s" && keys.isShown) {
    event.preventDefault();
    keys.editor.save();
    return;
  }
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  const isField = /^(INPUT|TEXTAREA|SELECT)$/.test(event.target.tagName) && event.target.type !== "checkbox";
  if (event.key === "Escape") {
    event.preventDefault(); // otherwise Escape also closes the dialog that this may open
    if (isField) event.target.blur();
    else if (keys.isShown) keys.close();
    return;
  }
  if (isField || !Object.hasOwn(SHORTCUTS, event.key)) return;
  event.preventDefault();
  SHORTCUTS[event.key][1]();
});

// The second click of a double click lands on whatever the first one revealed, such as a confirmation.
document.addEventListener("click", (event) => {
  if (event.detail < 2 || !event.target.closest("button:is(.danger, .primary, .format-json)")) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });

document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // the URL fragment holds the route
  byId("main").focus();
});

router.start((route) => keys.canShow(route), show);
