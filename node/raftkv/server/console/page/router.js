// Routing. The URL fragment holds the state, as in #keys?prefix=config/&key=config/app.json.

import { bytesOfPercent, decode, encode, folderOf, percent, same } from "./bytes.js";
import { el } from "./dom.js";

const DEFAULT_ROUTE = { view: "cluster", prefix: encode(""), key: null, isNew: false, isFlat: false, search: "", inValues: false };

/** Parse a fragment into a route. `prefix` and `key` are bytes. */
export function parseFragment(fragment) {
  const [view, query = ""] = fragment.replace(/^#/, "").split(/\?(.*)/s);
  if (view !== "keys") return view === "locks" ? { ...DEFAULT_ROUTE, view } : DEFAULT_ROUTE;
  const parameters = new Map(query.split("&").map((part) => part.split(/=(.*)/s)));
  const key = parameters.get("key") ? bytesOfPercent(parameters.get("key")) : null;
  const prefix = parameters.has("prefix") ? bytesOfPercent(parameters.get("prefix") ?? "") : folderOf(key ?? DEFAULT_ROUTE.prefix);
  const search = decode(bytesOfPercent(parameters.get("search") ?? "")) ?? "";
  return { view, prefix, key, isNew: parameters.has("new") && !key, isFlat: parameters.has("flat"), search, inValues: parameters.has("values") };
}

export function fragmentOf({ view, prefix, key, isNew, isFlat, search, inValues }) {
  if (view !== "keys") return `#${view}`;
  const parts = [
    same(prefix, folderOf(key ?? DEFAULT_ROUTE.prefix)) ? null : `prefix=${percent(prefix)}`,
    key && `key=${percent(key)}`, isNew && "new", isFlat && "flat",
    search && `search=${percent(encode(search))}`, inValues && "values",
  ].filter(Boolean);
  return parts.length ? `#keys?${parts.join("&")}` : "#keys";
}

/** Link to the current route on the member at `base`. A new tab leaves unsaved text in this one. */
export function consoleLink(base, text) {
  return el("a", { href: base, target: "_blank", onclick: ({ target }) => (target.href = `${base}${location.hash}`) }, text);
}

/** Navigates between routes, unless unsaved edits would be lost. */
class Router {
  #route = null;
  #at = 0; // index of the current history entry
  #canNavigate;
  #show;

  /** Show the initial route. `canNavigate(route)` may prompt the user. */
  start(canNavigate, show) {
    [this.#canNavigate, this.#show] = [canNavigate, show];
    this.#at = history.state?.at ?? 0;
    this.#enter(parseFragment(location.hash));
    history.replaceState({ at: this.#at }, "", fragmentOf(this.#route));
    window.addEventListener("popstate", () => this.#onPopState());
  }

  /** Update part of the route and return whether that succeeded. `replaces` adds no history entry. */
  async go(change, { replaces = false } = {}) {
    if (!(await this.#canNavigate({ ...this.#route, ...change }))) return false;
    const route = { ...this.#route, ...change };
    const fragment = fragmentOf(route);
    if (replaces || fragment === location.hash) history.replaceState({ at: this.#at }, "", fragment);
    else history.pushState({ at: ++this.#at }, "", fragment);
    this.#enter(route);
    return true;
  }

  #enter(route) {
    this.#route = route;
    this.#show(route);
  }

  /** Handle the back and forward buttons, and edited URLs. */
  async #onPopState() {
    const named = parseFragment(location.hash);
    const route = named.view === "keys" ? named : { ...this.#route, view: named.view };
    const isAllowed = await this.#canNavigate(route);
    // A manually entered URL is a new history entry without an index.
    if (history.state === null) history.replaceState({ at: this.#at + 1 }, "");
    const { at } = history.state;
    if (!isAllowed) return at === this.#at || history.go(this.#at - at);
    this.#at = at;
    this.#enter(route);
  }
}

export const router = new Router();
