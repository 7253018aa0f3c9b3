// Converts API responses to view data, without touching the DOM.

import { bytesOfPercent, fromJson, percent } from "./bytes.js";

// A member is shown as unresponsive after this long without a response.
const SILENT_SECONDS = 1.5;

export const ROLES = {
  leader: "Leader",
  follower: "Follower",
  learner: "Learner",
  pre_candidate: "Pre-candidate",
  candidate: "Candidate",
  silent: "Not responding",
  unknown: "Unknown",
};

/** Return the members' states, sorted by name. */
export function membersOf(cluster) {
  const reports = cluster.members.map((member) => member.report).filter(Boolean);
  const leaderReport = cluster.members.find((member) => member.id === cluster.leader)?.report;
  // Lag counts only committed entries; later ones may still be in flight.
  const newest = leaderReport?.commit_index ?? Math.max(0, ...reports.map((report) => report.commit_index));
  const members = cluster.members.map((member) => {
    const report = member.report;
    const match = report?.match_index ?? member.match_index ?? null; // consistent with the report's other values
    const waiting = member.unanswered_seconds;
    // A deposed leader has probably failed, so it gets less time.
    const wasLeader = report?.role === "leader" && member.id !== cluster.leader;
    // An unhealthy member may still respond, for example if its disk is full.
    const responds = Boolean(member.problem) && (member.last_contact_seconds ?? Infinity) <= SILENT_SECONDS;
    const isSilent = (member.healthy === false && !responds) || waiting > (wasLeader ? SILENT_SECONDS / 2 : SILENT_SECONDS);
    // A member holds everything up to its commit index, even if a new leader does not know yet.
    // That leader starts with a match index of 0, which means unknown.
    const held = match || report ? Math.max(match ?? 0, report?.commit_index ?? 0) : null;
    return {
      id: member.id,
      name: member.name,
      url: member.client_url,
      role: isSilent ? "silent" : roleOf(member, cluster),
      isVoter: member.voter,
      isLeaving: cluster.voters_outgoing.includes(member.id) && !cluster.voters.includes(member.id),
      isJoining: cluster.joint && cluster.voters.includes(member.id) && !cluster.voters_outgoing.includes(member.id),
      promotes: cluster.auto_promote.includes(member.id),
      diverged: member.diverged,
      isUnhealthy: member.healthy === false,
      problem: member.problem ?? "",
      term: report?.term ?? null,
      last: report?.last_log_index ?? null,
      durable: report?.durable_index ?? null,
      match: match || null,
      commit: report?.commit_index ?? null,
      applied: report?.applied_index ?? null,
      lag: held === null ? null : Math.max(0, newest - held),
      lastContactSeconds: report?.age_seconds ?? null,
      rttSeconds: member.rtt_seconds,
    };
  });
  return members.sort((one, other) => one.name.localeCompare(other.name, "en", { numeric: true }));
}

function roleOf(member, cluster) {
  if (member.id === cluster.leader) return "leader";
  const report = member.report;
  if (report === null) return member.role === "learner" ? "learner" : "unknown";
  // A deposed leader whose report is out of date.
  if (report.role === "leader" && (cluster.leader !== null || report.term < cluster.term)) return "follower";
  return report.role;
}

/** Return how many more voters may fail; in a joint configuration, the smaller number. */
export function tolerance(cluster, members) {
  const failed = new Set(members.filter((member) => member.role === "silent" || member.isUnhealthy).map((member) => member.id));
  const halves = [cluster.voters, cluster.voters_outgoing].filter((half) => half.length);
  if (!halves.length) return null;
  return Math.min(...halves.map((half) => half.filter((id) => !failed.has(id)).length - (Math.floor(half.length / 2) + 1)));
}

export function describeRoleChange(change, name) {
  const term = `term ${change.term}`;
  if (change.role === "leader") return { kind: "leader", text: `${name} leads ${term}` };
  if (change.role === "candidate") return { kind: "candidate", text: `${name} started an election in ${term}` };
  if (change.role === "pre_candidate") return { kind: "candidate", text: `${name} starts a pre-vote in ${term}` };
  if (change.leader_name !== null) return { kind: "leader", text: `${change.leader_name} leads ${term}` };
  return { kind: "none", text: `${name} has no leader in ${term}` };
}

const SEMAPHORE_PART = /^(.+)\/semaphore\/(queue|0|[1-9][0-9]{0,2})$/;

/**
 * Return locks as entries {id, name, isSemaphore, holders, waiters}. The permits `jobs/semaphore/N`
 * and the lock `jobs/semaphore/queue`, whose holder is the first waiter, form the entry `jobs`.
 */
export function lockEntries(locks) {
  const ownerOf = (each) => fromJson(each.owner, each.owner_encoding);
  const entries = new Map();
  for (const lock of locks) {
    const name = fromJson(lock.name, lock.name_encoding);
    const [, semaphore, part] = SEMAPHORE_PART.exec(percent(name)) ?? [];
    const id = semaphore ? `semaphore ${semaphore}` : percent(name);
    if (!entries.has(id)) entries.set(id, { id, name: semaphore ? bytesOfPercent(semaphore) : name, isSemaphore: Boolean(semaphore), holders: [], waiters: [] });
    const { holders, waiters } = entries.get(id);
    if (part === "queue") waiters.unshift(...[lock, ...lock.waiters].map(ownerOf));
    else {
      // The lease's ID is the token, without the rounding of large JSON numbers.
      holders.push({ name, owner: ownerOf(lock), permit: Number(part), token: BigInt(`0x${lock.lease}`).toString(), lease: lock.lease, remaining: lock.remaining });
      waiters.push(...lock.waiters.map(ownerOf));
    }
  }
  for (const entry of entries.values()) {
    entry.holders.sort((one, other) => one.permit - other.permit);
    // An owner leaves the queue a moment after it has got its permit.
    const listed = new Set(entry.holders.map((holder) => percent(holder.owner)));
    entry.waiters = entry.waiters.filter((owner) => !listed.has(percent(owner)) && listed.add(percent(owner)));
  }
  return [...entries.values()];
}

const KEY_ROUTES = /^\/v1\/(kv|k|txn|leases|locks)(\/|$)/;

/** Sum the latency histograms of key requests in a /metrics response. */
export function parseRequestMetrics(text) {
  const total = { count: 0, seconds: 0, buckets: new Map() };
  for (const line of text.split("\n")) {
    const match = /^raftkv_http_request_seconds_(bucket|sum|count)\{(.*)\} (\S+)$/.exec(line);
    if (!match || !KEY_ROUTES.test(/route="([^"]*)"/.exec(match[2])?.[1] ?? "")) continue;
    const value = Number(match[3]);
    if (match[1] === "count") total.count += value;
    else if (match[1] === "sum") total.seconds += value;
    else {
      const edge = Number(/le="([^"]*)"/.exec(match[2])[1].replace("+Inf", "Infinity"));
      total.buckets.set(edge, (total.buckets.get(edge) ?? 0) + value);
    }
  }
  return total;
}

/** Return the request count, mean and p99 (ms) between two scrapes, or null if idle. */
export function latency(before, now) {
  const requests = now.count - before.count;
  if (requests <= 0) return null;
  let p99 = null;
  let lower = 0;
  let below = 0;
  for (const [edge, value] of [...now.buckets].sort(([one], [other]) => one - other)) {
    const inside = value - (before.buckets.get(edge) ?? 0);
    if (inside >= 0.99 * requests) {
      const share = inside > below ? (0.99 * requests - below) / (inside - below) : 1;
      p99 = edge === Infinity ? lower : lower + share * (edge - lower);
      break;
    }
    [lower, below] = [edge, inside];
  }
  return { requests, mean: ((now.seconds - before.seconds) / requests) * 1000, p99: p99 === null ? null : p99 * 1000 };
}
