// The parts from which all views are built. Each view has an address in the fragment, such as #/node?name=n1.

import { h, seconds, swatch, text } from "./dom.js";

const NAMED = 10; // nodes in the sentence about a gap

export function address(view, parameters = {}) {
  const query = String(new URLSearchParams(parameters));
  return `#/${view}${query && "?"}${query}`;
}

export const link = (view, parameters, ...children) => h("a", { href: address(view, parameters) }, ...children);
export const nodeLink = (name) => h("span", { class: "pair" }, swatch(name), link("node", { name }, name));
export const handlerLink = (service, handler) => link("handler", { service, handler }, handler);

// The key of a service of workflows is the id of a run.
export function keyLink(service, key, isRun = false) {
  if (key === null) return "–";
  return isRun ? link("run", { service, id: key }, key) : link("key", { service, key }, key || '""');
}

export const ago = (age) => (age < 1 ? "just now" : `${age < 120 ? `${Math.round(age)} s` : seconds(age)} ago`);
export const code = (words) => h("code", {}, words);
export const note = (...words) => h("p", { class: "note" }, ...words);
export const badge = (kind, words = kind) => h("span", { class: `state ${kind}` }, words);
export const caller = (call, before = "") => (call.has_caller === false ? h("span", { class: "warn" }, "has no caller") : before + call.peer);
export const withCode = (words) => words.split("`").map((part, at) => (at % 2 ? code(part) : part));

export function moment(written) {
  const date = new Date(written);
  return h("time", { title: String(written) }, date.toLocaleString([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" }));
}

export function card(id, title, remark, ...children) {
  return h("section", { id, class: "wide", "aria-labelledby": `${id}-title` },
    h("div", { class: "head" }, h("h3", { id: `${id}-title` }, title), remark && note(remark)), ...children);
}

// Each column is [heading, function from a row to its content, class]. On a phone, each row becomes a block.
export function table(columns, rows, empty) {
  if (!rows.length) return h("p", { class: "empty" }, empty);
  const headings = columns.map(([heading, , kind]) => h("th", { scope: "col", class: kind }, heading));
  const cellsOf = (row) => columns.map(([heading, content, kind]) => h("td", { "data-label": heading, class: kind }, h("div", {}, content(row))));
  return h("table", { class: "cards cases" }, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, rows.map((row) => h("tr", {}, cellsOf(row)))));
}

export function facts(pairs) {
  return h("dl", { class: "facts" }, pairs.filter(Boolean).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

// The nodes that have not reported a part, by the reason.
export function gaps(missing) {
  const reasons = [...new Set(missing.map((gap) => gap.reason))];
  function nodesWith(reason) {
    const names = missing.filter((gap) => gap.reason === reason).map((gap) => gap.node);
    return names.slice(0, NAMED).join(", ") + (names.length > NAMED ? ` and ${names.length - NAMED} more` : "");
  }
  return reasons.map((reason) => h("p", { class: "gap" }, `Not shown for ${nodesWith(reason)}: ${reason}.`));
}

// A view changes nothing. It shows the commands that would, each as [purpose, line].
export function commands(list) {
  const items = list.filter(Boolean).map(([purpose, line]) => h("li", {}, h("span", {}, purpose), code(line), copyButton(line)));
  return card("commands", "Commands", "add the --join and the secret of your cluster", h("ul", {}, items));
}

export function copyButton(line) {
  if (!navigator.clipboard) return null; // it exists only on localhost and with TLS
  const copy = ({ target }) => navigator.clipboard.writeText(line).then(() => text(target, "Copied"), () => text(target, "Not allowed"));
  return h("button", { type: "button", class: "quiet", onclick: copy, onblur: ({ target }) => text(target, "Copy") }, "Copy");
}
