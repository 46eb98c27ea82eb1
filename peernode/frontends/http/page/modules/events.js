// Shows the latest events.
//
// A browser has six connections for all its windows. Only one pattern is therefore followed at a time, and only the
// window that was used last keeps its streams open. The others connect briefly, and resume after their last event.

import { grantedPrefixes, session, urlOf } from "./api.js";
import { byId, faint, html, line, note, setVisible, show } from "./dom.js";
import { clock, countedExactly, display, preview } from "./format.js";

const EVENTS_MAX = 12, SEEN_MAX = 10000, TURN_MS = 200, TURN_PAUSE_MS = 2000, RETRY_MS = 500, BAD_REQUEST = 400;
const events = [], windows = new BroadcastChannel("streams");
// Each stream is { pattern, onOpen, onEvent, onEnd, lastId, connection, notBeforeMs }.
let streams = [], followed = null, sinceMs, staysConnected = false;

// Keeps the streams going, and calls `onMemberChange` when the list of members may have changed.
export function followEvents(onMemberChange) {
  const prefixes = grantedPrefixes("read", "topics");
  setVisible({ "events-card": prefixes.length, "topics-field": prefixes.some(Boolean) });
  show("topics", prefixes.map((it) => html("option", {}, `${display(it)}*`)));
  const prefix = prefixes[byId("topics").selectedIndex];
  if (prefix !== followed) {
    closeStreams();
    events.length = 0;
    followed = prefix;
    sinceMs = null;
    streams = prefix === undefined ? [] : [{ pattern: `${prefix.replace(/[*?[\\]/g, "\\$&")}*`, onEvent: addEvent }];
    if (session.user === "default") streams.push(memberStream(onMemberChange)); // no grant covers these topics
  }
  for (const stream of streams) if (!stream.connection && !(performance.now() < stream.notBeforeMs)) connect(stream);
  if (byId("paused").checked) return;
  show("events", events.map(eventRow), sinceMs ? `No events since ${clock(sinceMs)}.` : "Waiting for the daemon.");
}

export function closeStreams() {
  for (const stream of streams) stream.connection?.abort();
}

function eventRow(event) {
  if (event.lost) return note(event.uncertain ? "Some events may have been missed." : `Missed up to ${countedExactly(event.lost, "event")}.`);
  return html("li", {}, line(html("code", {}, preview(event, "topic")), preview(event, "data"), faint(event.origin, `received ${clock(event.ms)}`)));
}

// A node's own events have no position, so a resumed stream can repeat them, and bring those from before the page.
function memberStream(onChange) {
  const seen = new Set();
  let startMs = 0;
  return {
    pattern: "peernode.member.*",
    onOpen: (response) => (startMs ||= Date.parse(response.headers.get("date")) || Date.now()),
    onEvent(event) {
      if (event.lost) return onChange();
      const { name, at_ms } = JSON.parse(event.data);
      if (at_ms < startMs || seen.has(event.data)) return;
      if (seen.add(event.data).size > SEEN_MAX) seen.delete(seen.values().next().value);
      addEvent({ ...event, data: name });
      onChange();
    },
    onEnd: onChange,
  };
}

// An `EventSource` cannot resume once it has been closed, so this reads the server-sent events itself.
async function connect(stream) {
  const connection = (stream.connection = new AbortController());
  const options = { headers: stream.lastId ? { "last-event-id": stream.lastId } : {}, cache: "no-store", signal: connection.signal };
  const response = await fetch(urlOf("v1/events", { pattern: stream.pattern }), options).catch(() => null);
  if (response?.status === BAD_REQUEST) stream.lastId = "";
  if (response?.ok) {
    sinceMs ??= Date.now();
    stream.onOpen?.(response);
    if (!staysConnected) setTimeout(() => connection.abort(), TURN_MS);
    await readMessages(response.body.pipeThrough(new TextDecoderStream()).getReader(), stream);
    if (!connection.signal.aborted) stream.onEnd?.();
  }
  Object.assign(stream, { connection: null, notBeforeMs: performance.now() + (staysConnected ? RETRY_MS : TURN_PAUSE_MS) });
}

async function readMessages(reader, stream) {
  for (let rest = ""; ;) {
    const { value } = await reader.read().catch(() => ({}));
    if (value === undefined) return;
    const messages = (rest + value).split("\n\n");
    rest = messages.pop();
    for (const message of messages) {
      const { id, data } = Object.fromEntries(message.split("\n").map((it) => it.split(/: (.*)/s)));
      stream.lastId = id ?? stream.lastId;
      if (data) stream.onEvent(JSON.parse(data));
    }
  }
}

function addEvent(event) {
  events.unshift({ ...event, ms: Date.now() });
  events.splice(EVENTS_MAX);
}

export function initEvents() {
  function claimStreams() {
    if (document.hidden) return;
    staysConnected = true;
    windows.postMessage("claimed");
  }
  windows.onmessage = () => {
    if (staysConnected) closeStreams();
    staysConnected = false;
  };
  for (const type of ["focus", "visibilitychange"]) addEventListener(type, claimStreams);
  claimStreams();
}
