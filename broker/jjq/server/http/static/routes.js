// The console's addresses: #/, #/group/NAME and #/topic/NAME/TAB?PARAMETERS.

import { element } from "./dom.js";

export const topicHash = (name, tab) => `#/topic/${encodeURIComponent(name)}${tab ? `/${tab}` : ""}`;
export const topicLink = (name, tab, label = name) => element("a", { href: topicHash(name, tab) }, label);
export const groupHash = (name) => `#/group/${encodeURIComponent(name)}`;
export const groupLink = (name, label = name) => element("a", { href: groupHash(name) }, label);

// Records a tab's parameters in the address without navigating. Empty ones are omitted.
export function showInAddress(name, tab, parameters) {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== "")));
  if (query !== String(currentRoute().parameters)) history.pushState(null, "", topicHash(name, tab) + (query && `?${query}`));
}

export function currentRoute() {
  const match = /^#\/topic\/([^/]+)(?:\/(\w*)(?:\?(.*))?)?$/.exec(location.hash);
  const group = /^#\/group\/([^/]+)$/.exec(location.hash);
  try {
    if (group) return { group: decodeURIComponent(group[1]) };
    return match ? { topic: decodeURIComponent(match[1]), tab: match[2], parameters: new URLSearchParams(match[3]) } : {};
  } catch {
    return {};
  }
}
