// Turns statistics into a graph of topics and of whatever reads or writes them.
//
// A node is {key, kind, name, detail, href, attention, problems, inputs, outputs}. The last two are sets of nodes.

import { age, compact } from "./format.js";
import { firstProblem, hasProblems, readerHash, readerKind } from "./readers.js";
import { topicHash } from "./routes.js";

export const newNode = (fields) => ({ ...fields, inputs: new Set(), outputs: new Set() });

export function connect(from, to) {
  from.outputs.add(to);
  to.inputs.add(from);
}

const joined = (...parts) => parts.filter(Boolean).join(" · ");
const lagText = (records) => (records === null ? "lag unknown" : `lag ${compact(records)}`);
const lostText = (records) => (records ? `${compact(records)} lost` : "");

class Graph {
  nodes = new Map();

  constructor(history) {
    this.history = history;
    this.topics = new Map(history.stats.topics.map((topic) => [topic.name, topic]));
  }

  add(fields) {
    if (!this.nodes.has(fields.key)) this.nodes.set(fields.key, newNode(fields));
    return this.nodes.get(fields.key);
  }

  topic(name) {
    const fields = { key: `topic ${name}`, kind: "Topic", name, href: topicHash(name), isTopic: true };
    const topic = this.topics.get(name);
    if (!topic) return this.add({ ...fields, detail: "no statistics" });
    const records = topic.records === 1 ? "1 record" : `${compact(topic.records)} records`;
    const rate = this.history.rate(topic);
    return this.add({
      ...fields,
      kind: joined(topic.key ? "Keyed topic" : "Topic", topic.paused && "paused"),
      detail: joined(records, rate >= 1 && `${compact(Math.round(rate))}/s`),
      attention: topic.paused,
    });
  }

  source({ kind, topic }) {
    if (kind === "topic") return this.topic(topic);
    return this.add({ key: `${kind} ${topic}`, kind: kind === "kafka" ? "Kafka topic" : "Not in this store", name: topic, detail: "" });
  }

  addReader(reader) {
    const isLate = reader.state === "behind" || reader.state === "unknown";
    const node = this.add({
      key: `${reader.kind} ${reader.id}`,
      kind: joined(readerKind(reader), firstProblem(reader)),
      name: reader.name,
      shortName: reader.kind === "export" ? reader.name.split("/").findLast(Boolean) : undefined,
      detail: joined(lagText(reader.lag), lostText(reader.lost), isLate && age(reader.waiting_seconds)),
      href: readerHash(reader),
      attention: hasProblems(reader),
      problems: reader.problems.map((problem) => problem.message),
    });
    for (const source of reader.sources) if (source.topic !== null) connect(this.source(source), node);
    for (const target of reader.targets) connect(node, this.topic(target));
    if (reader.dead && this.topics.has(reader.dead_letter)) connect(node, this.topic(reader.dead_letter));
  }
}

// Returns the nodes. A topic that nothing reads or writes has none.
export function flowNodes(history) {
  const graph = new Graph(history);
  for (const reader of history.stats.readers) graph.addReader(reader);
  return [...graph.nodes.values()];
}

function reachable(starts, neighbours) {
  const found = new Set(starts);
  for (const node of found) for (const next of neighbours(node)) found.add(next);
  return found;
}

// Returns these nodes, and those upstream and downstream of them.
export function withRelatives(nodes) {
  return new Set([...reachable(nodes, (node) => node.inputs), ...reachable(nodes, (node) => node.outputs)]);
}

// Keeps only the matching nodes and their relatives.
export function narrow(nodes, matches) {
  const matching = nodes.filter(matches);
  const kept = withRelatives(matching);
  for (const node of matching) node.isMatch = true;
  for (const node of kept) {
    node.inputs = new Set([...node.inputs].filter((input) => kept.has(input)));
    node.outputs = new Set([...node.outputs].filter((output) => kept.has(output)));
  }
  return [...kept];
}

const collator = new Intl.Collator("en", { numeric: true });
export const byKey = (a, b) => collator.compare(a.key, b.key);

// Divides the nodes into flows that have no connection. Those with a problem come first, and then the largest.
export function separateFlows(nodes) {
  const remaining = new Set([...nodes].sort(byKey));
  const flows = [];
  for (const first of remaining) {
    const flow = [...reachable([first], (node) => [...node.inputs, ...node.outputs])];
    for (const node of flow) remaining.delete(node);
    flows.push(flow.sort(byKey));
  }
  const hasProblem = (flow) => flow.some((node) => node.attention);
  return flows.sort((a, b) => hasProblem(b) - hasProblem(a) || b.length - a.length);
}
