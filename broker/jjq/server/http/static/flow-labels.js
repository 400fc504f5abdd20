// Shortens the names in the flow, so that they fit their boxes and different names keep different labels.

const MAX_LENGTH = 20;
const CONTEXT = 8;  // the characters that may be shown before a difference, to begin at a word

// A long name loses its middle, because related topics often share their beginning.
const withoutMiddle = (name) => name.replace(/^(.{6}).{3,}(.{12})$/su, "$1…$2");

function firstDifference(names) {
  const [first, ...others] = names.map((name) => [...name]);
  const index = first.findIndex((character, i) => others.some((other) => other[i] !== character));
  return index < 0 ? first.length : index;
}

// Returns `length` characters from the start of the word that has the position.
function excerpt(name, position, length) {
  const characters = [...name];
  const earliest = Math.max(0, position - Math.min(CONTEXT, length - 2));
  let start = position;
  while (start > earliest && /[\p{L}\p{N}]/u.test(characters[start - 1])) start -= 1;
  const end = start + length;
  return `${start ? "…" : ""}${characters.slice(start, end).join("")}${end < characters.length ? "…" : ""}`;
}

// Returns each set of names that share a label.
function collisions(labels) {
  const namesByLabel = new Map();
  for (const [name, label] of labels) {
    if (!namesByLabel.has(label)) namesByLabel.set(label, []);
    namesByLabel.get(label).push(name);
  }
  return [...namesByLabel.values()].filter((names) => names.length > 1);
}

// Gives each node a `label`.
export function assignLabels(nodes) {
  const labels = new Map(nodes.map((node) => [node.name, withoutMiddle(node.shortName ?? node.name)]));
  for (const names of collisions(labels)) {
    const position = firstDifference(names);
    for (const name of names) labels.set(name, excerpt(name, position, MAX_LENGTH - 3));
  }
  // These names differ in two places, so each place gets half of the label.
  for (const names of collisions(labels)) {
    const position = firstDifference(names);
    for (const name of names) {
      const halves = [[...labels.get(name)].slice(0, MAX_LENGTH / 2 - 1).join(""), excerpt(name, position, MAX_LENGTH / 2 - 3)];
      if (position < CONTEXT) halves.reverse();
      labels.set(name, halves.join("").replace("……", "…"));
    }
  }
  for (const names of collisions(labels)) {
    names.sort().forEach((name, i) => labels.set(name, `(${i + 1}) ${labels.get(name)}`));
  }
  for (const node of nodes) node.label = labels.get(node.name);
}
