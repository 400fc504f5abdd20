// Draws the flow: topics, joined by their queries, pipes, exports and consumers.

import { button } from "./actions.js";
import { card, element, hint, input, keyedList, row, setText, svg } from "./dom.js";
import { flowNodes, narrow, separateFlows } from "./flow-graph.js";
import { assignLabels } from "./flow-labels.js";
import { layOut } from "./flow-layout.js";
import { number } from "./format.js";

// Sizes in pixels. The stylesheet narrows a drawing that lacks room, so that eight columns fit on a wide page.
const WIDTH = 178;
const HEIGHT = 68;
const COLUMN_GAP = 30;
const ROW_GAP = 12;

const FIRST_LIMITS = { flows: 4, rows: 6 };
const GROWTH = 4;  // of the limits, with each "Show more"

const left = (node) => node.column * (WIDTH + COLUMN_GAP);
const top = (node) => node.row * (HEIGHT + ROW_GAP);

function setSizes(target, sizes) {
  for (const [name, pixels] of Object.entries(sizes)) target.style.setProperty(`--${name}`, pixels);
}

// An edge that skips a column or leads back runs between two rows, so that it never passes behind a node.
function edgePath(from, to) {
  const start = { x: left(from) + WIDTH, y: top(from) + HEIGHT / 2 };
  const end = { x: left(to), y: top(to) + HEIGHT / 2 };
  const arrow = `H${end.x}m-5 -4l5 4l-5 4`;
  if (to.column === from.column + 1) {
    const middle = start.x + COLUMN_GAP * 0.4;
    return `M${start.x} ${start.y}C${middle} ${start.y} ${middle} ${end.y} ${end.x - 6} ${end.y}${arrow}`;
  }
  const lane = top(to) + HEIGHT + ROW_GAP / 2;
  return `M${start.x} ${start.y}h7V${lane}H${end.x - 9}V${end.y}${arrow}`;
}

// `onPoint` gets the key of the node that has the pointer or the focus, or null.
function nodeView(first, onPoint) {
  const kind = element("small");
  const name = first.href ? element("a") : element("span");
  const detail = element("small");
  const box = element("li", {}, kind, element("b", {}, name), detail);
  for (const event of ["pointerenter", "focusin"]) box.addEventListener(event, () => onPoint(first.key));
  for (const event of ["pointerleave", "focusout"]) box.addEventListener(event, () => onPoint(null));

  function update(node) {
    setText(kind, node.kind);
    setText(name, node.label ?? node.name);
    setText(detail, node.detail);
    if (node.href) name.href = node.href;
    const inputs = [...node.inputs].map((source) => `from ${source.name}`);
    box.title = [node.name, node.detail, ...(node.problems ?? []), ...inputs].filter(Boolean).join("\n");
    box.classList.toggle("topic", Boolean(node.isTopic));
    box.classList.toggle("summary", Boolean(node.isSummary));
    box.classList.toggle("problem", Boolean(node.attention));
    box.dataset.inputs = inputs.join(", ");
    setSizes(box, { left: left(node), top: top(node), width: WIDTH, height: HEIGHT });
  }
  return { node: box, update };
}

function flowView() {
  const paths = ["faint", "plain", "pointed"].map((style) => svg("path", { class: style }));
  const boxes = element("ul");
  const showNodes = keyedList(boxes, (node) => node.key, (node) => nodeView(node, point));
  const arrows = svg("svg", { "aria-hidden": "true", preserveAspectRatio: "none" }, ...paths);
  const drawing = element("div", { class: "flow" }, arrows, boxes);
  let edges = [];
  let pointedKey = null;

  function styleOf({ from, to }) {
    if (from.key === pointedKey || to.key === pointedKey) return "pointed";
    return from.isSummary || to.isSummary ? "faint" : "plain";
  }

  function drawEdges() {
    for (const path of paths) {
      const own = edges.filter((edge) => path.classList.contains(styleOf(edge)));
      path.setAttribute("d", own.map(({ from, to }) => edgePath(from, to)).join(""));
    }
  }

  function point(key) {
    pointedKey = key;
    drawEdges();
  }

  function update(nodes) {
    showNodes(nodes);
    edges = nodes.flatMap((from) => [...from.outputs].map((to) => ({ from, to })));
    drawEdges();
    const width = Math.max(...nodes.map(left)) + WIDTH;
    const height = Math.max(...nodes.map(top)) + HEIGHT;
    arrows.setAttribute("viewBox", `0 0 ${width} ${height}`);
    setSizes(drawing, { "flow-width": width, "flow-height": height });
  }
  return { node: drawing, update };
}

export function flowCard(history) {
  const limits = { ...FIRST_LIMITS };
  const search = input("flow", { type: "search", placeholder: "Topic, job or consumer", "aria-label": "Search the flow" });
  const onlyProblems = input("problems", { type: "checkbox" });
  const drawings = element("div", { id: "flow", class: "wide", tabindex: 0, role: "region", "aria-label": "Flow" });
  const showFlows = keyedList(drawings, ([first]) => first.key, flowView);
  const note = hint();
  note.id = "flow-note";
  const more = button("Show more", () => {
    limits.flows *= GROWTH;
    limits.rows *= GROWTH;
    update();
  }, { "aria-label": "Show more of the flow" });
  const footer = row(note, more);
  footer.classList.add("more");
  const section = card("Flow", [element("label", { class: "check" }, onlyProblems, "Only problems"), search], drawings, footer);

  function update() {
    let nodes = flowNodes(history);
    assignLabels(nodes);
    section.hidden = nodes.length === 0;
    const text = search.value.trim().toLowerCase();
    if (text) nodes = narrow(nodes, (node) => node.name.toLowerCase().includes(text));
    if (onlyProblems.checked) nodes = narrow(nodes, (node) => node.attention);
    const flows = separateFlows(nodes);
    const shown = flows.slice(0, limits.flows).map((flow) => layOut(flow, limits.rows));
    showFlows(shown);
    const boxes = shown.flat().filter((node) => !node.isSummary);
    more.hidden = boxes.length === nodes.length;
    footer.hidden = more.hidden && flows.length > 0;
    setText(note, flows.length ? `Showing ${number(boxes.length)} of ${number(nodes.length)}` : "Nothing matches.");
  }
  search.addEventListener("input", update);
  onlyProblems.addEventListener("change", update);
  return { node: section, update };
}
