// The queues of the cluster, and those of one key in words.

import { find, h, keyed, seconds, text } from "./dom.js";
import { badge, card, keyLink, note } from "./parts.js";

const OLD_AFTER = 10; // seconds from which the panel says how old its figures may be
const LABELS = { due: "due", retry: "waits for a retry", later: "put off by Later", paused: "paused", parked: "parked" };
const KINDS = { due: "good", retry: "warn", later: "left", paused: "left", parked: "bad" };

const exactly = (count) => count.toLocaleString("en");
const counted = (count, noun) => `${exactly(count)} ${noun}${count === 1 ? "" : "s"}`;
const cell = (label, kind) => h("td", { "data-label": label, class: kind });

export function showQueues({ queues }) {
  const { totals, longest } = queues, remarks = remarksOn(queues);
  find("queues-card").hidden = totals.length + Object.keys(queues.errors).length === 0;
  find("queue-totals").hidden = totals.length === 0;
  keyed(find("queue-totals").tBodies[0], totals, ({ service, name }) => `${service}\n${name}`, createTotal, (row, total) => {
    const [waiting, keys, oldest, paused] = row.querySelectorAll("td");
    text(waiting, exactly(total.waiting));
    text(keys, exactly(total.keys));
    text(oldest, seconds(total.waiting ? total.age : null));
    text(paused, exactly(total.paused));
  });
  find("longest-queues").hidden = longest.length === 0;
  keyed(find("longest-queues").tBodies[0], longest, ({ service, name, key }) => JSON.stringify([service, name, key]), createQueue, (row, queue) => {
    const [, waiting, oldest, status] = row.querySelectorAll("td");
    text(waiting, exactly(queue.waiting));
    text(oldest, seconds(queue.age));
    status.replaceChildren(badge(KINDS[queue.status], LABELS[queue.status]));
  });
  find("queues-gap").replaceChildren(...remarks);
}

const declaration = ({ service, name }) => [h("span", { class: "note" }, service), " ", name];

function createTotal(total) {
  return h("tr", {}, h("th", { scope: "row" }, declaration(total)), cell("Waiting records", "num"), cell("In keys", "num"), cell("Oldest", "num"), cell("Paused keys", "num"));
}

function createQueue(queue) {
  return h("tr", {}, h("th", { scope: "row" }, keyLink(queue.service, queue.key)), h("td", { "data-label": "Records" }, h("span", {}, declaration(queue))),
    cell("Waiting records", "num"), cell("Oldest", "num"), cell("Status", "full"));
}

function remarksOn({ unlisted, partly_read: partly, errors, counted_within: within }) {
  const gap = (words) => h("p", { class: "gap" }, words);
  return [
    unlisted > 0 && note(`Not shown: ${counted(unlisted, "shorter queue")}.`),
    partly.length > 0 && gap(`The keys of ${partly.join(", ")} are still being counted.`),
    within >= OLD_AFTER && note(`These figures are up to ${seconds(within)} old.`),
    ...Object.entries(errors).map(([service, error]) => gap(`The queues of ${service} cannot be read: ${error}`)),
  ].filter(Boolean);
}

export function queuesOfKey({ queues }) {
  return card("queues", "Queues", "as of the key's last commit", queues.map((queue) =>
    h("p", { "data-queue": queue.name }, h("b", {}, queue.name), " ", badge(KINDS[queue.status], LABELS[queue.status]), " ", `${backlogOf(queue)} ${outlookOf(queue)}`)));
}

function backlogOf({ waiting, age }) {
  if (waiting === 0) return "No record waits.";
  return waiting === 1 ? `1 record has waited for ${seconds(age)}.` : `${exactly(waiting)} records wait, the oldest for ${seconds(age)}.`;
}

function outlookOf({ status, next_in: next, has_consumer: hasConsumer }) {
  if (!hasConsumer) return "The program has no consumer for these records.";
  return {
    due: "The consumer is at work, or about to begin.",
    retry: `The consumer has failed, and is tried again in ${seconds(next)}.`,
    later: `The program has put the consumer off. It goes on in ${seconds(next)}.`,
    paused: "The consumer gets no record until the queue is resumed.",
    parked: next === null ? "The consumer waits for an operator." : `The consumer has ended its nodes, and is tried again in ${seconds(next)}.`,
  }[status];
}
