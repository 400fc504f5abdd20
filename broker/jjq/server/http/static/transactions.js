// Kafka's open transactions, on the overview page.

import { dangerButton, notify } from "./actions.js";
import { apiPath, request } from "./api.js";
import { age, number, size } from "./format.js";
import { numberColumn, OVERVIEW_ROWS, table, textColumn } from "./table.js";

const STALLED_S = 600; // as in conf/prometheus-alerts.yaml

const abortButton = ({ id }) => dangerButton(
  "Abort", `transaction ${id}`, "Its records and offsets are discarded, and its producer is fenced.",
  async () => {
    const { aborted } = await request("POST", apiPath("transactions", id, "abort"));
    notify(aborted ? `Aborted transaction ${id}.` : `Transaction ${id} had already ended, or has now been committed.`);
  },
);

export const transactionTable = () => table({
  id: "transactions",
  label: "Open Kafka transactions",
  pageRows: OVERVIEW_ROWS,
  key: (each) => each.id,
  columns: [
    { title: "Transactional ID", kind: "name", text: (each) => each.id },
    numberColumn("Age", (each) => age(each.seconds), (each) => each.seconds > STALLED_S),
    numberColumn("Held records", (each) => number(each.records)),
    numberColumn("Size", (each) => size(each.bytes)),
    textColumn("Topics", (each) => each.topics.join(", ") || "–"),
    textColumn("State", (each) => each.state),
    { title: "Actions", node: abortButton },
  ],
});
