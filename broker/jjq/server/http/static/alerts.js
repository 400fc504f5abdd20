// The problems listed above every page.

import { byId, element, keyedList } from "./dom.js";
import { number } from "./format.js";
import { hasProblem, readerHash } from "./readers.js";
import { topicLink } from "./routes.js";

const MAX_NAMES = 5;

function listAlert(title, subjects, linkTo) {
  if (!subjects.length) return [];
  const links = subjects.slice(0, MAX_NAMES).flatMap((subject, i) => [i ? ", " : "", linkTo(subject)]);
  return element("li", {}, `${title} (${number(subjects.length)}): `, ...links, subjects.length > MAX_NAMES ? ", …" : "");
}

const subjectLink = ({ topic, name }) => (topic ? topicLink(topic, "consumers", `${topic}/${name}`) : topicLink(name));
const alertFor = (title, subjects) => listAlert(title, subjects, subjectLink);

const pipeAlert = ({ name, source, state, problem }) => (
  element("li", {}, "Pipe ", topicLink(source, "pipes", name), ` is ${state}: ${problem}`)
);

const pipeWarning = ({ name, source, warnings }) => (
  element("li", {}, "Pipe ", topicLink(source, "pipes", name), ` warns: ${warnings.join("; ")}`)
);

const readerLabel = (reader) => (["channel", "subscriber", "consumer"].includes(reader.kind) ? reader.id : reader.name);

// A Spark query or Delta export has no page, but is listed in the overview.
const readerLink = (reader) => element("a", { href: readerHash(reader) ?? "#/" }, readerLabel(reader));
const readerAlert = (title, readers) => listAlert(title, readers.toSorted((a, b) => a.name.localeCompare(b.name)), readerLink);

// Each name links to the reader's dead letters, if this token may see them.
function deadLetterAlert(readers, topics) {
  const topicNames = new Set(topics.map((topic) => topic.name));
  return listAlert("Readers that wrote dead letters in the last hour", readers, (reader) => {
    const label = readerLabel(reader);
    return topicNames.has(reader.dead_letter) ? topicLink(reader.dead_letter, "records", label) : label;
  });
}

const showItems = keyedList(byId("alerts"), (node) => node.textContent, (node) => ({ node, update() {} }));

export function showAlerts({ topics, subscribers, channels, groups, pipes, jobs = [], readers = [], damaged, cold }) {
  const damagedTopics = [...new Set(damaged.map((each) => each.topic))].map((name) => ({ name }));
  const items = [
    alertFor("Damaged topics; stop the broker and run jjq repair", damagedTopics),
    cold?.warning ? element("li", {}, `Cold store: ${cold.warning}`) : [],
    pipes.filter((each) => each.problem).slice(0, MAX_NAMES).map(pipeAlert),
    pipes.filter((pipe) => pipe.warnings.length).slice(0, MAX_NAMES).map(pipeWarning),
    readerAlert("Failed Spark queries", readers.filter((reader) => hasProblem(reader, "failed"))),
    readerAlert("More than ten minutes behind", readers.filter((reader) => reader.state === "behind")),
    readerAlert("Missing consumers that retention waits for", readers.filter((reader) => reader.state === "missing")),
    readerAlert("Jobs whose unread records were deleted", jobs.filter((job) => job.lost)),
    alertFor(
      "Small batches keep a broker busy; raise linger.ms in the Kafka producers of these topics",
      topics.filter((topic) => topic.small_batches_per_s),
    ),
    deadLetterAlert(readers.filter((reader) => hasProblem(reader, "dead_letters")), topics),
    alertFor("Paused", [...topics, ...channels].filter((each) => each.paused)),
    alertFor("Lost records", [...subscribers, ...groups, ...topics].filter((each) => each.lost || each.segments?.lost)),
  ].flat();
  showItems(items);
  byId("alerts").hidden = items.length === 0;
}
