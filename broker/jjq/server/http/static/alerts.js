// The problems listed above every page.

import { byId, element, keyedList } from "./dom.js";
import { number } from "./format.js";
import { topicLink } from "./routes.js";

const MAX_NAMES = 5;

// The broker's dead-letter count is cumulative, so the browser remembers how many it has requeued.
const requeuedKey = (channel) => `jjq revived ${channel.topic} ${channel.name}`;
export const rememberRequeued = (channel, dead) => localStorage.setItem(requeuedKey(channel), dead);
export const hasNewDeadLetters = (channel) => (
  channel.dead > 0 && channel.dead !== Number(localStorage.getItem(requeuedKey(channel)))
);

function alertFor(title, subjects) {
  if (!subjects.length) return [];
  const links = subjects.slice(0, MAX_NAMES).flatMap(({ topic, name }, i) => [
    i ? ", " : "", topic ? topicLink(topic, "consumers", `${topic}/${name}`) : topicLink(name),
  ]);
  return element("li", {}, `${title} (${number(subjects.length)}): `, ...links, subjects.length > MAX_NAMES ? ", …" : "");
}

const pipeAlert = ({ name, source, state, problem }) => (
  element("li", {}, "Pipe ", topicLink(source, "pipes", name), ` is ${state}: ${problem}`)
);

const pipeWarning = ({ name, source, warnings }) => (
  element("li", {}, "Pipe ", topicLink(source, "pipes", name), ` warns: ${warnings.join("; ")}`)
);

function jobAlert(title, jobs) {
  if (!jobs.length) return [];
  const names = jobs.map((job) => job.name).sort().slice(0, MAX_NAMES).join(", ");
  return element("li", {}, `${title} (${number(jobs.length)}): ${names}`, jobs.length > MAX_NAMES ? ", …" : "");
}

const showItems = keyedList(byId("alerts"), (node) => node.textContent, (node) => ({ node, update() {} }));

export function showAlerts({ topics, subscribers, channels, groups, pipes, jobs = [], readers = [], damaged, cold }) {
  const damagedTopics = [...new Set(damaged.map((each) => each.topic))].map((name) => ({ name }));
  const items = [
    alertFor("Damaged topics; stop the broker and run jjq repair", damagedTopics),
    cold?.warning ? element("li", {}, `Cold store: ${cold.warning}`) : [],
    pipes.filter((each) => each.problem).slice(0, MAX_NAMES).map(pipeAlert),
    pipes.filter((pipe) => pipe.warnings.length).slice(0, MAX_NAMES).map(pipeWarning),
    jobAlert("More than ten minutes behind", readers.filter((reader) => reader.state === "behind")),
    jobAlert("Jobs whose unread records were deleted", jobs.filter((job) => job.lost)),
    alertFor(
      "Small batches keep a broker busy; raise linger.ms in the Kafka producers of these topics",
      topics.filter((topic) => topic.small_batches_per_s),
    ),
    alertFor("Channels with dead letters", channels.filter(hasNewDeadLetters)),
    alertFor("Paused", [...topics, ...channels].filter((each) => each.paused)),
    alertFor("Lost records", [...subscribers, ...groups, ...topics].filter((each) => each.lost || each.segments?.lost)),
  ].flat();
  showItems(items);
  byId("alerts").hidden = items.length === 0;
}
