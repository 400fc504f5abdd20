// Gives each node of a flow a `column` and a `row`, so that records move from left to right.

import { byKey, connect, newNode, withRelatives } from "./flow-graph.js";
import { number, sum } from "./format.js";

// Orders the nodes so that each follows its inputs, except where a cycle closes.
function inputsFirst(nodes) {
  const visited = new Set();
  const finished = [];
  function visit(node) {
    if (visited.has(node)) return;
    visited.add(node);
    for (const output of [...node.outputs].sort(byKey)) visit(output);
    finished.push(node);
  }
  nodes.filter((node) => node.inputs.size === 0).forEach(visit);
  nodes.filter((node) => node.isTopic).forEach(visit);
  return finished.reverse();
}

const placedInputs = (node) => [...node.inputs].filter((input) => input.column < node.column);

function assignColumns(nodes) {
  for (const node of inputsFirst(nodes)) {
    node.column = 1 + Math.max(-1, ...[...node.inputs].map((input) => input.column ?? -1));
  }
  const columns = [];
  for (const node of nodes) {
    const isOrigin = node.inputs.size === 0 && node.outputs.size > 0;
    if (isOrigin) node.column = Math.min(...[...node.outputs].map((output) => output.column)) - 1;
    columns[node.column] ??= [];
    columns[node.column].push(node);
  }
  return columns;
}

const leadsOn = (node) => node.outputs.size > 0;

function importance(node) {
  if (node.isMatch) return 4;
  if (node.attention) return 3;
  if (node.isNearProblem) return 2;
  return placedInputs(node).some((input) => !input.isSummary) ? 1 : 0;
}

// Replaces the least important nodes of a long column with one that counts them.
// Among equals, a pipe or query stays before a consumer, because more of the flow follows it.
function shorten(column, maxRows) {
  if (column.length <= maxRows) return column;
  const ranks = new Map(column.map((node) => [node, importance(node)]));
  const kept = [...column].sort((a, b) => ranks.get(b) - ranks.get(a) || leadsOn(b) - leadsOn(a));
  const omitted = kept.splice(maxRows - 1);
  const problems = omitted.filter((node) => node.attention).length;
  const summary = newNode({
    key: `more ${column[0].key}`,
    kind: "Not shown",
    name: `${number(omitted.length)} more`,
    detail: problems ? `${number(problems)} with a problem` : "",
    attention: problems > 0,
    column: column[0].column,
    isSummary: true,
  });
  for (const node of omitted) {
    for (const input of node.inputs) {
      input.outputs.delete(node);
      connect(input, summary);
    }
    for (const output of node.outputs) {
      output.inputs.delete(node);
      connect(summary, output);
    }
  }
  return [...kept, summary];
}

function meanInputRow(node) {
  const inputs = placedInputs(node);
  return inputs.length ? sum(inputs, (input) => input.row) / inputs.length : Infinity;
}

// Puts each node beside its inputs if there is room, which avoids most crossings.
function assignRows(column, maxRows) {
  const sortKey = (node) => (node.isSummary ? maxRows + 1 : Math.min(maxRows, meanInputRow(node)));
  column.sort((a, b) => sortKey(a) - sortKey(b) || leadsOn(b) - leadsOn(a));
  let firstFree = 0;
  column.forEach((node, i) => {
    const wanted = placedInputs(node).length ? Math.floor(meanInputRow(node)) : 0;
    const lastPossible = maxRows - column.length + i;
    node.row = Math.max(firstFree, Math.min(wanted, lastPossible));
    firstFree = node.row + 1;
  });
}

// Returns the nodes to draw, in at most `maxRows` rows.
export function layOut(nodes, maxRows) {
  const problems = nodes.filter((node) => node.attention);
  for (const node of withRelatives(problems)) node.isNearProblem = true;
  return assignColumns(nodes).flatMap((column) => {
    const shown = shorten(column, maxRows);
    assignRows(shown, maxRows);
    return shown;
  });
}
