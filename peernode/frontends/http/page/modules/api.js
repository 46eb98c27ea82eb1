// Requests to the daemon, and the grants of the user. The daemon enforces the grants. The page consults them so that
// it offers only what will work, and does not fill the audit log with denials.

import { bytesOf, toQuery } from "./format.js";

const TIMEOUT_MS = 30000;
const WHOAMI_TIMEOUT_MS = 5000; // this request waits for no disk or peer, so it shows whether the daemon responds
const PAGE_ITEMS_MAX = 200, PAGES_MAX = 20;
const LEVELS = ["read", "write", "admin"];
const READ_FAILED = "The request failed. If the daemon has exited, start it again: peernode run";
const WRITE_FAILED = "The daemon did not respond. The change may or may not have been made.";

export const session = { user: "", grants: [], keyspaces: [], bridgeKeyspaces: new Set(), bridgePatterns: [] };

// The address of the page may contain a password, which `fetch` refuses.
export const urlOf = (path, query = {}) =>
  new URL([path, toQuery(query)].filter(Boolean).join("?"), location.origin + location.pathname);

// Returns the result, or an error, which has a `detail`.
const request = (url, options, timeoutMs, detail) =>
  fetch(url, { ...options, cache: "no-store", signal: AbortSignal.timeout(timeoutMs) })
    .then((response) => response.json())
    .catch(() => ({ detail }));
const post = (params) => ({ method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(params) });

export const read = (path, query) => request(urlOf(path, query), {}, TIMEOUT_MS, READ_FAILED);
export const whoami = () => request(urlOf("v1/rpc/auth.whoami"), post({}), WHOAMI_TIMEOUT_MS, READ_FAILED);

// The key goes in the body, because a browser would remove the keys "." and ".." from a path.
export const call = (method, { keyspace, key }, params) =>
  request(urlOf(`v1/rpc/${method}`), post({ keyspace, key_b64: btoa(key), ...params }), TIMEOUT_MS, WRITE_FAILED);

// A write that keeps the replaced value in the key's history.
export const write = (method, target, params) => call(method, target, { ...params, history: true });

// Reads up to `itemsMax` items of a listing, as { items, next }. After a failure, it also has the fields of the error.
export async function readPages(path, query, after, itemsMax) {
  const items = [];
  let page, pages = 0, next = after;
  do {
    page = await read(path, { ...query, after: next, limit: Math.min(PAGE_ITEMS_MAX, itemsMax - items.length) });
    items.push(...(page.items ?? []));
    next = bytesOf(page, "next");
  } while (next && items.length < itemsMax && (!items.length || ++pages < PAGES_MAX));
  return { ...page, items, next };
}

// Remembers the result of one expensive read, until it is old or another `id` is asked for.
export function cached(maxAgeMs) {
  let last = null;
  return {
    get(id, load) {
      if (last?.id !== id || performance.now() > last.untilMs) {
        const entry = (last = { id, untilMs: Infinity });
        entry.result = load().finally(() => (entry.untilMs = performance.now() + maxAgeMs));
      }
      return last.result;
    },
    clear: () => (last = null),
  };
}

export const errorText = ({ detail, hint }) => (hint ? `${detail} (${hint})` : detail);

const grantsFor = (level, scope) =>
  session.grants.filter((it) => it.scope === scope && LEVELS.indexOf(it.level) >= LEVELS.indexOf(level));
export const hasGrant = (level, scope) => session.user === "default" || grantsFor(level, scope).length > 0;

// Returns the sorted, disjoint prefixes on which the user has `level`.
export function grantedPrefixes(level, scope, keyspace = null) {
  if (session.user === "default" || (scope === "keys" && hasGrant(level, "all-keys"))) return [""];
  const prefixes = grantsFor(level, scope).filter((it) => it.keyspace === keyspace).map((it) => bytesOf(it, "prefix"));
  return prefixes.sort().filter((prefix, index) => prefixes.findIndex((it) => prefix.startsWith(it)) === index);
}

export const may = (level, keyspace, key) => grantedPrefixes(level, "keys", keyspace).some((it) => key.startsWith(it));

// peernode maintains these keyspaces itself. An edit could give a lock to two holders, or corrupt a replicated file.
export const isInternal = (keyspace) =>
  /^(locks|bridges|files|sql|sql\/.*)$/.test(keyspace) || session.bridgeKeyspaces.has(keyspace)
  || session.bridgePatterns.some((it) => covers(it, keyspace));

// Whether a bridge's keyspace, which may be a pattern that ends in `*`, includes another.
export const covers = (pattern, keyspace) => (pattern.endsWith("*") ? keyspace.startsWith(pattern.slice(0, -1)) : pattern === keyspace);

export function addBridgeKeyspaces(names) {
  for (const name of names) session.bridgeKeyspaces.add(name);
  session.bridgePatterns = [...session.bridgeKeyspaces].filter((it) => it.endsWith("*"));
}
