// The Settings tab: editing, pausing, emptying and deleting a topic.

import { button, dangerButton, form, notify, openDialog, submitButton } from "./actions.js";
import { apiPath, get, request } from "./api.js";
import { card, element, field, figures, hint, input, row, select } from "./dom.js";
import { count, time } from "./format.js";
import { settingGroups } from "./setting-fields.js";

const MAX_NAMES = 10;

function control({ name, choices, unset }) {
  if (choices) return select(name, choices.map((each) => [each, each || "none"]));
  return input(name, { placeholder: unset, required: !unset });
}

function settingsForm(topic, session) {
  const editors = [];
  const disabled = !session.can.includes("admin");
  const groups = settingGroups(topic, session).map(([title, settings, warning]) => {
    const group = settings.map((each) => ({ ...each, warning, control: control(each) }));
    editors.push(...group);
    return element("fieldset", { disabled }, element("legend", {}, title), ...group.map((each) => field(each.label, each.control)));
  });
  const entered = (editor) => editor.control.value.trim();

  function fill({ config, partitions }) {
    const values = { ...config, partitions: partitions.length };
    for (const each of editors) {
      each.saved = values[each.stored] === null ? "" : each.format(values[each.stored]);
      each.control.value = each.saved;
    }
  }

  // Only edited fields are sent, so that concurrent changes to other settings survive.
  function save() {
    const changed = editors.filter((each) => entered(each) !== each.saved);
    if (!changed.length) return notify("No settings were changed.");
    const body = Object.fromEntries(changed.map((each) => (
      [each.name, entered(each) ? each.parse(entered(each), each.label) : each.emptyValue ?? null]
    )));
    const action = async () => {
      fill(await request("PATCH", apiPath("topics", topic.name), body));
      notify("Settings saved.");
    };
    const warnings = [...new Set(changed.flatMap((each) => each.warning ?? []))];
    if (!warnings.length) return action();
    const lines = changed.map((each) => {
      const value = body[each.name];
      const [before, after] = [each.saved, typeof value === "string" ? value : entered(each)].map((text) => text || each.unset || "none");
      return `${each.label}: ${before} → ${after}`;
    });
    const content = [...lines, ...warnings].map((text) => element("p", {}, text));
    return openDialog({ title: `Change ${topic.name}?`, content, label: "Save", action, danger: true });
  }

  fill(topic);
  if (disabled) return element("div", { class: "card" }, hint("Changing settings needs admin permission on this topic."), ...groups);
  const help = hint("Write durations as 7 days or 90 minutes, and sizes as 512 MiB or 1.5 GiB.");
  return form({ class: "card" }, save, help, ...groups, row(submitButton("Save")));
}

const listNames = (items) => items.slice(0, MAX_NAMES).map(({ name }) => name).join(", ") + (items.length > MAX_NAMES ? ", …" : "");

async function confirmDelete(name, path) {
  const [{ groups }, { pipes }] = await Promise.all([get(apiPath("groups"), { topic: name }), get(apiPath("pipes"))]);
  const stoppedPipes = pipes.filter(({ source, target }) => [source, target].includes(name));
  const lines = [
    "Its records, subscribers and channels are deleted permanently.",
    groups.length && `So are its offsets in ${count(groups.length, "Kafka group")}: ${listNames(groups)}.`,
    stoppedPipes.length && `This stops ${count(stoppedPipes.length, "pipe")}, which you can delete on the Pipes tab: ${listNames(stoppedPipes)}.`,
  ].filter(Boolean);
  const action = async () => {
    await request("DELETE", path);
    location.hash = "#/";
  };
  openDialog({ title: `Delete topic ${name}?`, content: lines.map((text) => element("p", {}, text)), label: "Delete", action, danger: true });
}

function topicControls(topic) {
  const path = apiPath("topics", topic.name);
  let { paused } = topic;
  const pauseLabel = () => (paused ? "Unpause channels" : "Pause channels");
  const pause = button(pauseLabel(), async () => {
    await request("POST", `${path}/${paused ? "unpause" : "pause"}`);
    paused = !paused;
    pause.textContent = pauseLabel();
  });
  return [
    pause,
    dangerButton("Empty", `topic ${topic.name}`, "All its records and earlier versions are deleted permanently.", async () => {
      await request("POST", `${path}/empty`);
      notify(`Emptied topic ${topic.name}.`);
    }),
    button("Delete…", () => confirmDelete(topic.name, path), { class: "danger", "aria-label": `Delete topic ${topic.name}` }),
  ];
}

export function settingsTab(topic, session) {
  const details = figures({ class: "figures plain" });
  details.update([
    ["ID", topic.id],
    ["Created (UTC)", time(topic.created_at)],
    ...(topic.redacted_at ? [["Last redaction (UTC)", time(topic.redacted_at)]] : []),
    ["Timestamps set by", topic.config.timestamps],
  ]);
  const manage = card("Topic", session.can.includes("admin") ? topicControls(topic) : [], details.node);
  return { node: element("div", { class: "stack" }, settingsForm(topic, session), manage) };
}
