// Rates and lag over time, derived from successive statistics.

import { sum } from "./format.js";

const WINDOW_MS = 15 * 60 * 1000;

export class StatsHistory {
  samples = [];
  stats = null;
  #rates = new Map();

  add(stats) {
    const at = Date.parse(stats.at);
    const seconds = this.stats ? (at - Date.parse(this.stats.at)) / 1000 : null;
    if (seconds === 0) return;  // the broker repeated a cached result
    if (seconds < 0) this.samples = [];
    const before = new Map(seconds > 0 ? this.stats.topics.map((each) => [each.id, each.pushed_records]) : []);
    this.#rates = new Map(stats.topics.filter((each) => before.has(each.id)).map((each) => (
      [each.id, Math.max(0, each.pushed_records - before.get(each.id)) / seconds]
    )));
    this.stats = stats;
    this.samples = this.samples.filter((each) => each.at > at - WINDOW_MS);
    this.samples.push({
      at,
      pushed: sum(stats.topics, (each) => this.rate(each)),
      subscribers: sum(stats.subscribers, (each) => each.records),
      channels: sum(stats.channels, (each) => each.depth),
      groups: sum(stats.groups, (each) => each.records),
      pipes: sum(stats.pipes, (pipe) => pipe.lag),
      jobs: sum(stats.jobs, (job) => job.lag),
    });
  }

  // Records per second. Until there are two samples, this is the broker's average over the last minute.
  rate(topic) {
    return this.#rates.get(topic.id) ?? topic.records_per_s;
  }
}
