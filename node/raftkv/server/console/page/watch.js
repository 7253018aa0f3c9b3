// A watch that resumes from its last event after any interruption.

import { api, errorText } from "./api.js";

const SILENCE_MS = 30_000; // three times the interval of a node's progress events
const BACKOFF_MS_MAX = 2000;

/**
 * Watch `prefix` until `signal` aborts. `onEvent` receives puts and deletes, `onState` a status text,
 * and `onStart` the revision whenever the watch starts without resuming.
 */
export async function watch(prefix, signal, { onEvent, onStart, onState }) {
  let lastId = null;
  let backoff = 0;
  onState("connecting");
  while (!signal.aborted) {
    const silence = new AbortController();
    let timer;
    const resetTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS);
    };
    let reason = "the stream ended";
    try {
      resetTimer();
      const headers = lastId ? { "Last-Event-ID": lastId } : {};
      const response = await api.request(`v1/watch?prefix=${prefix}&prev=true`, { headers, signal: AbortSignal.any([signal, silence.signal]), timeout: 0 });
      for await (const { event, data, id } of events(response.body, resetTimer)) {
        onState("live");
        backoff = 0;
        if (event === "progress" && !lastId) onStart(data.revision);
        if (event === "put" || event === "delete") onEvent(event, data);
        if (event === "compacted") lastId = null;
        else if (id) lastId = id;
      }
    } catch (error) {
      reason = errorText(error);
      // The history was compacted or the store was restored: restart from the current revision.
      if (error.status === 410 || error.status === 400) lastId = null;
    }
    clearTimeout(timer);
    if (signal.aborted) return;
    onState(`interrupted (${reason}), retrying`);
    backoff = Math.min(BACKOFF_MS_MAX, backoff * 2 || 250);
    await new Promise((resolve) => setTimeout(resolve, backoff));
  }
}

/** Parse Server-Sent Events. EventSource cannot be used, because it cannot send a token. */
export async function* events(body, resetTimer = () => {}) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      resetTimer();
      text += value;
      const blocks = text.split("\n\n");
      text = blocks.pop();
      for (const block of blocks) {
        const fields = Object.fromEntries(block.split("\n").map((line) => {
          const colon = line.indexOf(": ");
          return [line.slice(0, colon), line.slice(colon + 2)];
        }));
        if (fields.event) yield { event: fields.event, id: fields.id, data: JSON.parse(fields.data) };
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
