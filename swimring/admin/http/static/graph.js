// Who calls whom: a box for each service with its members, and an arrow for each pair with calls in the last minute.
//
// The drawing is layered (Sugiyama): a service stands to the right of its callers, and an arrow that passes a column
// gets a lane between its boxes. Each arrow ends at a port of its own, beside which its numbers stand. So no arrow
// crosses a box, and no two labels overlap. Places depend only on who calls whom, so changing rates move nothing.

import { find, h, keyed, number, s, shareOf, text } from "./dom.js";
import { address } from "./parts.js";

const OUTSIDE = "", OTHER = "other";
const BOX = { least: 112, most: 220, high: 62 }, GAP = { least: 84, most: 220 };
const LABEL = 42, PORT = 19, LANE = 2, BETWEEN = 10, SWEEPS = 6;

// Return the column of each service. An arrow that would close a cycle is marked as `back`, and runs right to left.
function columnsOf(names, arrows) {
  const column = new Map(names.map((name) => [name, 0])), onPath = new Set(), finished = new Set();
  const leaving = new Map(names.map((name) => [name, arrows.filter((arrow) => arrow.from === name)]));
  const visit = (name) => {
    if (finished.has(name)) return;
    onPath.add(name);
    for (const arrow of leaving.get(name)) if (!(arrow.back = onPath.has(arrow.to))) visit(arrow.to);
    onPath.delete(name);
    finished.add(name);
  };
  [...names.filter((name) => !arrows.some((arrow) => arrow.to === name)), ...names].forEach(visit);
  for (const name of [...finished].reverse())
    for (const { to, back } of leaving.get(name)) if (!back) column.set(to, Math.max(column.get(to), column.get(name) + 1));
  return column;
}

// Give each arrow its `way` through boxes and lanes, from left to right. The arrows of one caller share their lanes.
function route(names, arrows) {
  const column = columnsOf(names, arrows), columns = [], items = new Map();
  const item = (key, at, name) => {
    if (!items.has(key)) {
      items.set(key, { name, at, before: [], after: [], ports: [] });
      (columns[at] ||= []).push(items.get(key));
    }
    return items.get(key);
  };
  const box = (name) => item(`box ${name}`, column.get(name), name);
  names.forEach(box);
  for (const arrow of arrows) {
    const [left, right] = (arrow.back ? [arrow.to, arrow.from] : [arrow.from, arrow.to]).map(box);
    arrow.way = [left];
    for (let at = left.at + 1; at < right.at; at++) arrow.way.push(item(`lane ${at} ${arrow.back} ${left.name}`, at));
    arrow.way.push(right);
    right.ports.push(arrow);
    arrow.way.slice(1).forEach((one, at) => (one.before.push(arrow.way[at]), arrow.way[at].after.push(one)));
  }
  return columns;
}

const portHeight = (arrow) => (arrow.faults ? 2 * PORT : PORT);
const sum = (items, valueOf) => items.reduce((total, one) => total + valueOf(one), 0);

// Give each box and lane its height and middle, and each arrow its port; return the height of the drawing.
function arrange(columns) {
  for (const one of columns.flat()) one.high = one.name === undefined ? LANE : Math.max(BOX.high, sum(one.ports, portHeight) + 8);
  const height = Math.max(...columns.map((items) => sum(items, (one) => one.high + BETWEEN)));
  const spread = (items) => {
    const space = (height - sum(items, (one) => one.high)) / items.length;
    let top = space / 2;
    for (const one of items) [one.y, top] = [top + one.high / 2, top + one.high + space];
  };
  columns.forEach(spread);
  // Fewer arrows cross if each box stands near the mean of its neighbours. The last sweep goes to the right.
  for (let sweep = 1; sweep <= SWEEPS; sweep++)
    for (const items of sweep % 2 ? columns.toReversed() : columns) {
      const meanOf = (near, one) => (near.length ? sum(near, (other) => other.y) / near.length : one.y);
      for (const one of items) one.wish = meanOf(sweep % 2 ? one.after : one.before, one);
      spread(items.sort((a, b) => a.wish - b.wish));
    }
  for (const one of columns.flat()) {
    let y = one.y - sum(one.ports, portHeight) / 2 + 4;
    for (const arrow of one.ports.sort((a, b) => a.way.at(-2).y - b.way.at(-2).y)) arrow.port = y += portHeight(arrow);
    for (const arrow of one.ports) arrow.port -= 3;
  }
  return height;
}

function pathOf({ way, port, back }, wide, gap) {
  const leftOf = (one) => one.at * (wide + gap), start = leftOf(way[0]) + wide;
  let [x, y] = [start, way[0].y + (back ? 16 : 0)], path = back ? `M${x + 7} ${y - 4}l-7 4l7 4M${x} ${y}` : `M${x} ${y}`;
  for (const one of way.slice(1)) {
    const isLast = one === way.at(-1), [toX, toY] = [leftOf(one) - LABEL, isLast ? port : one.y], middle = (x + toX) / 2;
    path += `C${middle} ${y} ${middle} ${toY} ${toX} ${toY}H${isLast ? leftOf(one) : leftOf(one) + wide}`;
    [x, y] = [leftOf(one) + wide, toY];
  }
  return back ? path : `${path}m-7 -4l7 4l-7 4`;
}

const titleOf = (name) => (name === OUTSIDE ? "(outside)" : name);
const rateOf = (rate) => (rate >= 1000 ? `${Math.round(rate / 1000)}k/s` : `${number(rate >= 10 ? Math.round(rate) : rate)}/s`);
const place = (element, sizes) => Object.entries(sizes).forEach(([name, value]) => element.style.setProperty(name, `${value}px`));

function describe(arrow) {
  const lines = arrow.handlers.map((one) => `${one.cmd}: ${number(one.rate)}/s, ${number(one.faults)} faults in ${number(one.calls)} calls`);
  return [`${titleOf(arrow.from)} calls ${arrow.to}`, ...lines].join("\n");
}

// Show only the arrows of the box that has the pointer or the focus.
let chosen = null;
function choose(name) {
  chosen = name;
  for (const one of find("graph").querySelectorAll("[data-from]"))
    one.classList.toggle("aside", name !== null && one.dataset.from !== name && one.dataset.to !== name);
}

function showBoxes(parent, boxes, runBy, update) {
  const create = ({ name }) => h("div", { class: "box", tabindex: 0, onpointerenter: () => choose(name), onfocus: () => choose(name),
    onpointerleave: () => choose(null), onblur: () => choose(null) }, h("b", {}, titleOf(name)), h("small"));
  keyed(parent, boxes, (one) => one.name, create, (element, one) => {
    const on = runBy.get(one.name), isOutside = one.name === OUTSIDE;
    text(element.lastChild, isOutside ? "no service" : on.length > 3 ? `${on.length} members` : on.join(", ") || "no member");
    element.title = isOutside ? "clients, web requests, and nodes that report no calls" : `${one.name}\n${on.join(", ")}`;
    element.classList.toggle("bad", !isOutside && !on.length);
    update?.(element, one);
  }, { alwaysSorted: true });
}

export function showGraph(cluster, members) {
  const isRest = (arrow) => arrow.from === OTHER && arrow.to === OTHER, rest = cluster.arrows.find(isRest);
  const arrows = cluster.arrows.filter((arrow) => !isRest(arrow)).map((arrow) => ({ ...arrow }));
  const linked = [...new Set(arrows.flatMap((arrow) => [arrow.from, arrow.to]))].sort(), runBy = new Map(linked.map((name) => [name, []]));
  for (const member of members.filter((one) => ["alive", "suspect"].includes(one.status)))
    for (const service of member.services) runBy.set(service, [...(runBy.get(service) || []), member.name].sort());
  find("graph-card").hidden = runBy.size - runBy.has(OUTSIDE) < 2;
  text(find("graph-rest"), rest ? `${number(rest.calls)} calls are not drawn, because their nodes call too many different handlers.` : "");
  showBoxes(find("graph-alone"), [...runBy.keys()].filter((name) => !linked.includes(name)).sort().map((name) => ({ name })), runBy);

  const columns = route(linked, arrows), height = linked.length ? arrange(columns) : 0, count = columns.length;
  const within = (value, { least, most }) => Math.floor(Math.min(most, Math.max(least, value))), room = find("graph").clientWidth - 4;
  const gap = within((0.4 * room) / count, GAP), wide = within((room - (count - 1) * gap) / count, BOX);
  place(find("graph-drawing"), { "--wide": Math.max(0, count * (wide + gap) - gap), "--high": height, "--box": wide });
  showBoxes(find("graph-boxes"), columns.flat().filter((one) => one.name !== undefined), runBy, (element, one) =>
    place(element, { "--x": one.at * (wide + gap), "--y": one.y - one.high / 2, "--high": one.high }));
  const keyOf = (arrow) => JSON.stringify([arrow.from, arrow.to]), ends = (arrow) => ({ "data-from": arrow.from, "data-to": arrow.to });
  arrows.sort((a, b) => (a.faults > 0) - (b.faults > 0)); // a red arrow lies above those that share its lane
  keyed(find("graph-arrows"), arrows, keyOf, (arrow) => s("path", ends(arrow)), (path, arrow) => {
    path.setAttribute("d", pathOf(arrow, wide, gap));
    path.setAttribute("class", `${arrow.faults ? "bad" : ""} ${arrow.back ? "back" : ""}`);
  });
  keyed(find("graph-labels"), arrows, keyOf, (arrow) => h("span", { role: "img", ...ends(arrow) }), (label, arrow) => {
    text(label, arrow.faults ? `${shareOf(arrow.faults, arrow.calls)}\n${rateOf(arrow.rate)}` : rateOf(arrow.rate));
    label.className = arrow.faults ? "bad" : "";
    label.title = label.ariaLabel = describe(arrow);
    const [worst] = arrow.handlers.toSorted((a, b) => b.faults - a.faults || b.calls - a.calls);
    label.onclick = () => { location.hash = address("handler", { service: arrow.to, handler: worst.cmd }); };
    place(label, { "--x": arrow.way.at(-1).at * (wide + gap), "--y": arrow.port });
  });
  choose(runBy.has(chosen) ? chosen : null);
}
