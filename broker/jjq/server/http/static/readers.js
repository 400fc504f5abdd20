// The status of everything that reads a topic, which the broker computes.

import { groupHash, topicHash } from "./routes.js";

const KINDS = {
  query: "Spark query", export: "Delta export", pipe: "Pipe", subscriber: "Subscriber", channel: "Channel", group: "Kafka group",
  consumer: "Consumer",
};

export const readerKind = (reader) => KINDS[reader.kind] ?? reader.kind;
export const hasProblems = (reader) => reader.problems?.length > 0;
export const hasProblem = (reader, code) => reader.problems?.some((problem) => problem.code === code);
export const firstProblem = (reader) => reader.problems?.[0]?.code.replaceAll("_", " ");  // its state, unless that is "ok"

export function readerHash({ kind, name, sources }) {
  if (kind === "group") return groupHash(name);
  if (kind === "query" || kind === "export") return undefined;
  return topicHash(sources[0].topic, kind === "pipe" ? "pipes" : "consumers");
}

// Returns a function that gives the `state`, `problems` and `waiting_seconds` of a reader.
export function statusFinder(stats) {
  const statuses = new Map(stats.readers.map(({ kind, id, state, problems, waiting_seconds }) => (
    [`${kind} ${id}`, { state, problems, waiting_seconds }]
  )));
  return (kind, id) => statuses.get(`${kind} ${id}`);
}
