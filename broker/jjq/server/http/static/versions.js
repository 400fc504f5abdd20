// The Versions tab. The list can be long, so it is reloaded only on request.

import { button, showError } from "./actions.js";
import { apiPath, get } from "./api.js";
import { card } from "./dom.js";
import { number, time } from "./format.js";
import { numberColumn, table, textColumn } from "./table.js";

export function versionsTab(topic) {
  const list = table({
    id: "versions",
    label: "Versions",
    key: (entry) => String(entry.version),
    empty: "The next commit or correction records this topic's first version.",
    columns: [
      textColumn("Version", (entry) => String(entry.version)),
      textColumn("Time (UTC)", (entry) => time(entry.timestamp)),
      textColumn("Operation", (entry) => entry.operation),
      numberColumn("Rows added", (entry) => number(entry.rows_added)),
      numberColumn("Rows removed", (entry) => number(entry.rows_removed)),
      textColumn("Writer", (entry) => entry.writer ?? "–"),
      textColumn("Readable", (entry) => (entry.readable ? "yes" : "no")),
    ],
  });

  async function load() {
    list.update((await get(apiPath("topics", topic.name, "versions"))).versions);
  }
  load().catch(showError);
  return { node: card("Versions", [button("Refresh", load)], list.node) };
}
