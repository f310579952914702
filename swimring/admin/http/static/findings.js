// What is wrong, with its meaning and its remedy; or one line that all is well.

import { find, h, keyed, text } from "./dom.js";
import { badge, link, withCode } from "./parts.js";

const FIRST_CASES = 3, FIRST_SUBJECTS = 6;
const LABELS = { bad: "fault", warn: "warning", good: "fine" };

export function showFindings({ findings, nodes, unasked, unoffered, without_failing_work: starting, partly_read: partly }) {
  const summary = find("all-well"), closed = nodes.filter((node) => !("ownership" in node)).length;
  const limits = [
    unasked && `${unasked} more nodes were not asked.`,
    closed && `The access file hides the database, keys, reminders, sent calls, old calls and web requests of ${closed}.`,
    starting && `Failing reminders may be missing for ${starting} of the nodes, which are starting.`,
    partly.length && `So many keys of ${partly.join(", ")} are due that not all closed ones were checked.`,
    unoffered.length && `No node offers ${unoffered.join(", ")} any more.`,
  ].filter(Boolean);
  const isWell = findings.length === 0;
  summary.hidden = !isWell && limits.length === 0;
  summary.className = isWell ? "well" : "";
  const verdict = unasked || starting || partly.length ? "No fault was found" : "All is well";
  text(summary, [...(isWell ? [`${verdict} on ${nodes.length} ${nodes.length === 1 ? "node" : "nodes"}.`] : []), ...limits].join(" "));
  drawFindings(find("findings"), findings);
  const count = find("finding-count");
  count.hidden = findings.length === 0;
  count.className = `state ${findings[0]?.verdict}`;
  text(count, String(findings.length));
}

export function showConnectionLost() {
  const summary = find("all-well");
  summary.hidden = false;
  summary.className = "bad";
  text(summary, "The node that serves this page does not answer, so the figures below are old. Open the dashboard of another node.");
}

export function drawFindings(list, findings) {
  keyed(list, findings, (group) => [group.check, group.verdict, group.means, group.do].join("\n"), createGroup, (item, group) => {
    const [first, further] = item.querySelectorAll("ul"), rest = group.cases.slice(FIRST_CASES), focused = document.activeElement;
    drawCases(first, group.cases.slice(0, FIRST_CASES));
    drawCases(further, rest);
    item.querySelector("details").hidden = rest.length === 0;
    text(item.querySelector("summary"), `${rest.flatMap(({ subjects }) => subjects).length} more${group.more ? `, and ${group.more} that are not listed` : ""}`);
    if (!focused.isConnected) focusAgain(item, focused.href);
  });
  return list;
}

// A case is drawn anew when its subjects change, or when it moves to the other list.
function focusAgain(item, href) {
  const same = [...item.querySelectorAll("a")].find((anchor) => anchor.href === href);
  same?.closest("details")?.setAttribute("open", "");
  same?.focus({ preventScroll: true });
}

function createGroup(group) {
  const advice = (label, words) => words && h("p", {}, h("b", {}, label), " ", withCode(words));
  return h("li", { class: "finding", "data-check": group.check, "data-verdict": group.verdict },
    h("div", {}, h("h3", {}, badge(group.verdict, LABELS[group.verdict]), " ", h("span", {}, group.title)), h("ul"), h("details", {}, h("summary"), h("ul"))),
    h("div", { class: "advice" }, advice("It means:", group.means), advice("Do:", group.do)));
}

// The numbers of a case change with each report. Its links stay the same elements, so that a click does not miss.
function drawCases(list, cases) {
  const seen = new Map();
  function keyOf({ subjects }) {
    const names = JSON.stringify(subjects);
    seen.set(names, (seen.get(names) || 0) + 1);
    return `${names} ${seen.get(names)}`;
  }
  keyed(list, cases, keyOf, createCase, (item, { found }) => text(item.lastElementChild, found));
}

function createCase({ subjects }) {
  const names = subjects.slice(0, FIRST_SUBJECTS).flatMap((subject, at) => {
    const { view, ...parameters } = subject.link || {};
    return [at > 0 && ", ", view ? link(view, parameters, subject.name) : h("b", {}, subject.name)];
  });
  return h("li", {}, names, subjects.length > FIRST_SUBJECTS && ` and ${subjects.length - FIRST_SUBJECTS} more`, ": ", h("span"));
}
