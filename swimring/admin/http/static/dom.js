// Create elements from text, never from HTML, because names, keys and messages come from other machines.

const SVG = "http://www.w3.org/2000/svg";

export const find = (id) => document.getElementById(id);

function put(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes || {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

export const h = (tag, attributes, ...children) => put(document.createElement(tag), attributes, children);
export const s = (tag, attributes, ...children) => put(document.createElementNS(SVG, tag), attributes, children);

export function text(element, words) {
  if (element.textContent !== words) element.textContent = words;
}

// Update the children of `parent` to match `items`. Children that remain are reused, so focus and scroll position survive.
export function keyed(parent, items, keyOf, create, update, { alwaysSorted = false } = {}) {
  const before = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  // While the focus is inside, no child moves, since Tab would skip it. With `alwaysSorted`, only the child with the
  // focus stays, which a move would take from it.
  const stays = (child) => (alwaysSorted ? child : child.parentNode)?.contains(document.activeElement);
  let at = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let child = before.get(key);
    if (child) before.delete(key);
    else {
      child = create(item);
      child.dataset.key = key;
    }
    update(child, item);
    if (child === at || stays(child)) at = child.nextElementSibling;
    else parent.insertBefore(child, at);
  }
  for (const child of before.values()) child.remove();
}

// A node keeps its first colour.
const colours = new Map();
export function colour(name) {
  if (!colours.has(name)) colours.set(name, `var(--c${colours.size % 12})`);
  return colours.get(name);
}

export const swatch = (name) => h("span", { class: "swatch", "--node": colour(name), "aria-hidden": "true" });

export const percent = (share, digits = 1) => `${(100 * share).toFixed(digits)} %`;
export const shareOf = (part, all) => (part && part < all / 100 ? "<1 %" : percent(Math.min(1, part / all), 0));

export function seconds(value) {
  if (value === null || value === undefined) return "–";
  if (value < 0.001) return `${Math.max(1, Math.round(value * 1e6))} µs`;
  if (value < 0.1) return `${(value * 1e3).toPrecision(2)} ms`;
  if (value < 1) return `${Math.round(value * 1e3)} ms`;
  if (value < 120) return `${value.toPrecision(3)} s`;
  return value < 7200 ? `${Math.round(value / 60)} min` : `${Math.round(value / 3600)} h`;
}

export function number(value) {
  if (value === null) return "–"; // infinite, or not a number
  if (value >= 1e6) return `${(value / 1e6).toPrecision(3)} M`;
  if (value >= 1e4) return `${(value / 1e3).toPrecision(3)} k`;
  return Number.isInteger(value) || value >= 100 ? String(Math.round(value)) : value.toFixed(1);
}

export function bytes(value) {
  return value < 1024 ? `${value} B` : value < 1048576 ? `${(value / 1024).toFixed(1)} KiB` : `${(value / 1048576).toFixed(1)} MiB`;
}

export const clock = (at) => {
  const date = new Date(at);
  return h("time", { datetime: date.toISOString(), title: date.toLocaleString() }, date.toLocaleTimeString([], { hour12: false }));
};

const NO_NODE = "the node that serves this page does not answer. Open the dashboard of another node";

// Return the JSON of an answer. An error names its cause, which those of `fetch` and of a proxy's page do not.
export async function request(url, options) {
  const sent = new Request(url, options); // it refuses a token that no header can hold
  const response = await fetch(sent).catch(() => { throw new Error(NO_NODE); });
  const data = await response.json().catch(() => null);
  if (response.ok && data !== null) return data;
  const ofProxy = response.status >= 502 ? NO_NODE : "the answer is not that of a node";
  throw Object.assign(new Error(data?.error || `${ofProxy} (status ${response.status})`), { status: response.status });
}

export const ask = (path, query, headers = {}) => request(`${path}?${new URLSearchParams(query || {})}`, { headers });
