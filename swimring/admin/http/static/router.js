// Shows the view that the address names. The browser keeps the history, so Back works.
//
// The panels of index.html follow the event stream, and name their views in `data-views`. A view of one thing is read
// when it is opened, and again only on request, since reading can open a key.

import { clock, find, h, text } from "./dom.js";
import { handlerView } from "./handler_view.js";
import { keyView } from "./key_view.js";
import { nodeView } from "./node_view.js";
import { runView, runsView } from "./workflow_views.js";

const VIEWS = new Map(Object.entries({
  overview: { tab: "overview", title: () => "Overview" },
  nodes: { tab: "nodes", title: () => "Nodes" },
  keys: { tab: "keys", title: () => "Keys" },
  workflows: { tab: "workflows", title: () => "Workflows", draw: runsView },
  handler: { tab: "overview", title: ({ service, handler }) => `Handler ${service} ${handler}`, draw: handlerView },
  key: { tab: "keys", title: ({ service, key }) => `Key ${key} of ${service}`, draw: keyView },
  node: { tab: "nodes", title: ({ name }) => `Node ${name}`, draw: nodeView },
  run: { tab: "workflows", title: ({ service, id }) => `Run ${id} of ${service}`, draw: runView },
}));

let visit = new AbortController();

function current() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const name = VIEWS.has(path) ? path : "overview";
  return { name, ...VIEWS.get(name), parameters: Object.fromEntries(new URLSearchParams(query.join("?"))) };
}

function showPanels() {
  const view = current();
  document.body.dataset.view = view.name;
  for (const panel of document.querySelectorAll("[data-views]")) panel.classList.toggle("elsewhere", !panel.dataset.views.split(" ").includes(view.name));
  for (const tab of find("tabs").children) tab.ariaCurrent = tab.dataset.tab === view.tab ? "page" : null;
  find("view-head").classList.toggle("unseen", !view.draw);
  find("reading").hidden = !view.draw;
  text(find("view-title"), view.title(view.parameters));
  find("detail").replaceChildren();
}

async function showDetail(state) {
  visit.abort();
  visit = new AbortController();
  const { signal } = visit, view = current();
  if (!view.draw) return;
  find("detail").ariaBusy = "true";
  text(find("read-at"), "reading…");
  let parts;
  try {
    await state.firstReport;
    parts = await view.draw(view.parameters, state, signal);
  } catch (error) {
    parts = [h("p", { class: "gap", role: "alert" }, `This cannot be read: ${error.message}`)];
  }
  if (signal.aborted) return; // the user has gone on, or has hidden the data
  find("detail").replaceChildren(...parts.flat().filter(Boolean));
  find("detail").ariaBusy = "false";
  find("read-at").replaceChildren("read at ", clock(Date.now()));
}

export function startRouter(state) {
  function show() {
    showPanels();
    showDetail(state);
  }
  addEventListener("hashchange", () => {
    show();
    // An entry of the history that was visited before keeps its scroll position.
    if (!history.state) scrollTo(0, 0);
    history.replaceState("visited", "");
    find("view-title").focus({ preventScroll: true });
  });
  addEventListener("rightchange", () => {
    show();
    find("view-title").focus({ preventScroll: true }); // the form or the button that had the focus is gone
  });
  find("refresh").addEventListener("click", () => showDetail(state));
  for (const anchor of document.querySelectorAll("a[data-within]"))
    anchor.addEventListener("click", (event) => {
      event.preventDefault(); // the fragment names the view, and has to stay
      const target = find(anchor.hash.slice(1));
      target.scrollIntoView();
      target.focus({ preventScroll: true });
    });
  history.replaceState("visited", "");
  show();
}
