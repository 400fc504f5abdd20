// The table that divides the store's use of its disk and bucket.

import { card } from "./dom.js";
import { size } from "./format.js";
import { numberColumn, table, textColumn } from "./table.js";

const USES = {
  total: "Total", records_bytes: "Records", snapshot_bytes: "Snapshots", replaced_bytes: "Replaced topics",
  obsolete_bytes: "Awaiting deletion", other_bytes: "Other",
};

export function spaceCard() {
  const sizes = Object.entries(USES).map(([key, title]) => numberColumn(title, (medium) => size(medium[key])));
  const media = table({
    id: "space", label: "Space", key: (medium) => medium.name, columns: [textColumn("Where", (medium) => medium.name), ...sizes],
  });
  const node = card("Space", [], media.node);

  function update(store) {
    const rows = [];
    if (store.disk) rows.push({ name: "Disk", total: store.disk_bytes, ...store.disk });
    if (store.bucket) rows.push({ name: "Bucket", total: store.bucket_bytes, ...store.bucket });
    media.update(rows);
    node.hidden = rows.length === 0;
  }
  return { node, update };
}
