// HTTP requests, and polling that fails over to other members.

import { fromJson, hex } from "./bytes.js";

const TOKEN = "raftkv-token"; // sessionStorage key
// The poll timeout adapts to slow nodes, between these bounds.
const TIMEOUT_MS = 900;
const TIMEOUT_MS_MAX = 8000;
const ELECTION_MS = 150; // poll interval while there is no leader

/** An error response (problem+json). */
export class ApiError extends Error {
  constructor({ status, headers }, body) {
    super(body.detail ?? `HTTP ${status}`);
    this.status = status;
    this.headers = headers;
    this.oldestRevision = body.oldest_revision;
    this.code = body.code ?? "";
    this.outcome = body.outcome ?? "unknown";
  }
}

/** A write that may have taken effect, or still may. */
export class UnknownOutcome extends Error {}

export const errorText = (error) => (error instanceof ApiError || error instanceof UnknownOutcome ? error.message : "the node is not responding");

/** Describe a failure to get something `done`, such as "deleted". */
export const failureText = (error, done) => `${error instanceof UnknownOutcome ? "It is unknown whether this was" : "Not"} ${done}: ${errorText(error)}.`;

class Api extends EventTarget {
  token = sessionStorage.getItem(TOKEN);
  home = new URL(".", document.baseURI).href;
  epoch = null; // identifies the cluster that responded last; a port-forward can lead to another one later

  /** Store a token for this tab, or remove it if null. */
  setToken(token) {
    this.token = token;
    if (token === null) sessionStorage.removeItem(TOKEN);
    else sessionStorage.setItem(TOKEN, token);
    this.dispatchEvent(new Event("signed"));
  }

  /** Return the response, or throw ApiError. `base` selects another member. */
  async request(path, { base = this.home, method = "GET", headers = {}, body, signal, timeout = 10_000 } = {}) {
    const limit = timeout ? AbortSignal.timeout(timeout) : null;
    const signals = [limit, signal].filter(Boolean);
    const response = await fetch(new URL(path, base), {
      method,
      body,
      headers: this.token ? { ...headers, Authorization: `Bearer ${this.token}` } : headers,
      signal: signals.length ? AbortSignal.any(signals) : undefined,
      cache: "no-store",
      credentials: "same-origin",
      referrerPolicy: "no-referrer",
    });
    this.epoch = response.headers.get("X-RaftKV-Epoch") ?? this.epoch;
    if (response.ok || response.status === 304) return response;
    let problem = {};
    try {
      problem = await response.json();
    } catch {
      // Not JSON, for example a proxy's error page.
    }
    if (response.status === 401) this.dispatchEvent(new CustomEvent("token-needed", { detail: problem.detail }));
    throw new ApiError(response, problem);
  }

  async json(path, options) {
    return (await this.request(path, options)).json();
  }

  /** Return the result of a write. Throws UnknownOutcome, or ApiError if nothing was written. */
  async write(method, path, { headers, body } = {}) {
    // A browser resends a request by itself if a connection that it has reused breaks.
    const once = { "Idempotency-Key": hex(crypto.getRandomValues(new Uint8Array(16))) };
    try {
      return await this.json(path, { method, headers: { ...headers, ...once }, body });
    } catch (error) {
      throw error.outcome === "not_committed" ? error : new UnknownOutcome(errorText(error));
    }
  }
}

export const api = new Api();

/** Add a policy that limits connections to this node and `urls`. It cannot be widened again. */
function allowOnly(urls) {
  const origins = urls.filter((url) => URL.canParse(url)).map((url) => new URL(url).origin);
  const policy = document.createElement("meta");
  policy.httpEquiv = "Content-Security-Policy";
  policy.content = ["connect-src 'self'", ...origins].join(" ");
  document.head.append(policy);
}

/** Polls the cluster's state. Emits `sample`, `unreachable`, `refused` and `paused`. */
export class Poller extends EventTarget {
  #timer = null;
  #others = [];
  #substitute = null; // the member that is polled while this node is failing
  #clusterId = null;
  #failingSince = null;
  #hasLeader = true;
  #timeout = TIMEOUT_MS;
  #round = 0;

  constructor(period) {
    super();
    this.period = period;
    document.addEventListener("visibilitychange", () => this.#schedule(0));
    api.addEventListener("signed", () => this.#schedule(0));
    this.#schedule(0);
  }

  #schedule(delay) {
    clearTimeout(this.#timer);
    if (document.hidden) this.dispatchEvent(new Event("paused"));
    else this.#timer = setTimeout(() => this.#poll(), delay);
  }

  async #poll() {
    const round = ++this.#round;
    const started = performance.now();
    // While this node is failing, poll the others concurrently instead of after its timeout.
    const fallback = this.#failingSince ? this.#pollOthers() : null;
    try {
      const sample = await this.#fetchSample(api.home, this.#timeout);
      this.#failingSince = null;
      this.#timeout = Math.min(TIMEOUT_MS_MAX, Math.max(TIMEOUT_MS, 3 * sample.ms));
      this.#emit(round, sample);
    } catch (error) {
      if (error instanceof ApiError) {
        this.dispatchEvent(new CustomEvent("refused", { detail: error }));
      } else {
        this.#failingSince ??= Date.now();
        const sample = await (fallback ?? this.#pollOthers());
        if (!sample) this.#timeout = Math.min(TIMEOUT_MS_MAX, 2 * this.#timeout);
        if (sample) this.#emit(round, sample);
        else if (round === this.#round) this.dispatchEvent(new CustomEvent("unreachable", { detail: { since: this.#failingSince } }));
      }
    }
    const period = this.#hasLeader ? this.period : ELECTION_MS;
    if (round === this.#round) this.#schedule(Math.max(50, period - (performance.now() - started)));
  }

  async #fetchSample(base, timeout) {
    const started = performance.now();
    const [cluster, status] = await Promise.all([
      api.json("v1/cluster", { base, timeout }),
      api.json("v1/status", { base, timeout }),
    ]);
    return { cluster, status, base, ms: performance.now() - started, at: Date.now() };
  }

  /** Return a sample from another member, or null. Their views differ, so stay with one that responds. */
  async #pollOthers() {
    const poll = async (base) => {
      const sample = await this.#fetchSample(base, this.#timeout);
      if (sample.cluster.cluster_id !== this.#clusterId) throw new Error("another cluster");
      return sample;
    };
    const first = (bases) => Promise.any(bases.map(poll)).catch(() => null);
    const sample = (await first(this.#others.filter((base) => base === this.#substitute))) ?? (await first(this.#others));
    this.#substitute = sample?.base;
    return sample;
  }

  #emit(round, sample) {
    if (round !== this.#round) return;
    const { cluster, base } = sample;
    this.#hasLeader = cluster.leader !== null;
    if (this.#clusterId === null && cluster.cluster_id !== null) allowOnly(cluster.members.map((m) => m.client_url));
    if (base === api.home) this.#clusterId = cluster.cluster_id;
    const here = sample.status.name;
    if (base === api.home) this.#others = cluster.members.filter((m) => m.name !== here).map((m) => `${m.client_url.replace(/\/$/, "")}/`);
    this.dispatchEvent(new CustomEvent("sample", { detail: { ...sample, isHome: base === api.home } }));
  }
}

/** Decode an item's key and value to bytes. */
export function withBytes(item) {
  return {
    ...item,
    key: fromJson(item.key, item.key_encoding),
    value: item.value === undefined ? null : fromJson(item.value, item.value_encoding),
  };
}
