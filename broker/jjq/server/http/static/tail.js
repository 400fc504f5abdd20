// Follows a topic by polling. A stream would hold one of the six connections that all tabs of a browser share.

import { apiPath, get } from "./api.js";

export const TAIL_RECORDS = 500;
const POLL_MS = 500;

// Passes new records to `onRecords`, newest first, and returns a function that stops following.
// If they arrive faster than they can be shown, it stops and calls `onBehind`, which starts again at the end.
export function followTopic({ topic, start, partition, onRecords, onBehind, onEnd }) {
  let stopped = false;

  async function poll(cursor) {
    if (stopped) return;
    let next = cursor;
    try {
      const page = await get(apiPath("topics", topic, "records"), { start: cursor, partition, max: TAIL_RECORDS, decode: true });
      if (stopped) return;
      if (page.records.length === TAIL_RECORDS) return onBehind();
      if (page.records.length) onRecords(page.records.reverse());
      next = page.next;
    } catch (error) {
      if (stopped) return;
      if (error.code === "data_loss") return onBehind();
      if (error.status && !error.retryable) return onEnd(error.message);
    }
    setTimeout(poll, POLL_MS, next);
  }
  setTimeout(poll, POLL_MS, start);
  return () => { stopped = true; };
}
