// Keeps the page current without reloading it. The console renders all pages; this only fetches them.

const REFRESH_MS = 2000;
// The longest pause and the wait for an answer together stay below ten seconds.
const REFRESH_MAX_MS = 4000;
const OVERDUE_MS = 5000;
const INPUT_DELAY_MS = 200;

let timer;
let request = new AbortController();

// Makes `node` equal to `wanted` and touches only what differs, so that focus, selection and scrolling stay.
function update(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeName !== wanted.nodeName || node.nodeType !== Node.ELEMENT_NODE) {
    node.replaceWith(wanted);
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const [children, wantedChildren] = [[...node.childNodes], [...wanted.childNodes]];
  for (const child of children.slice(wantedChildren.length)) child.remove();
  for (const [index, child] of wantedChildren.entries()) {
    if (index < children.length) update(children[index], child);
    else node.append(child);
  }
}

// A control shows what the page says, unless the user is at it.
function resetControls() {
  for (const control of document.querySelectorAll("input, select")) {
    if (control === document.activeElement) continue;
    const chosen = control.querySelector("option[selected]") ?? control;
    control.value = chosen.getAttribute("value");
  }
}

function replacePage(html) {
  const { body } = new DOMParser().parseFromString(html, "text/html");
  // What the user has unfolded stays so, also if its line moves.
  const open = new Set([...document.querySelectorAll("details[open]")].map((row) => row.dataset.key));
  for (const row of body.querySelectorAll("details")) row.open = open.has(row.dataset.key);
  update(document.body, body);
  resetControls();
  history.replaceState(null, "", document.body.dataset.link);
}

// Says until the next page that the cluster ("stale") or the console ("unanswered") does not answer.
function mark(state) {
  document.body.classList.remove("loading", "stale", "unanswered");
  document.body.classList.add(state);
}

async function show() {
  clearTimeout(timer);
  request.abort();
  request = new AbortController();
  const { signal } = request;
  const began = performance.now();
  const overdue = setTimeout(mark, OVERDUE_MS, "stale");
  try {
    const response = await fetch(location.href, { signal });
    if (response.ok) replacePage(await response.text());
    else mark(response.status === 503 ? "stale" : "unanswered");
  } catch {
    if (signal.aborted) return;
    mark("unanswered");
  } finally {
    clearTimeout(overdue);
  }
  // A page that is costly to make is asked for less often.
  refreshIn(Math.min(REFRESH_MAX_MS, Math.max(REFRESH_MS, 4 * (performance.now() - began))));
}

function refreshIn(delay) {
  if (document.body.matches(".past:not(.stale)")) return;
  timer = setTimeout(() => (document.hidden ? refreshIn(REFRESH_MS) : show()), delay);
}

function go(url, delay = 0) {
  request.abort();
  clearTimeout(timer);
  document.body.classList.add("loading");
  timer = setTimeout(() => {
    history[delay ? "replaceState" : "pushState"](null, "", url);
    show();
  }, delay);
}

function set(name, value, delay) {
  const url = new URL(location.href);
  url.searchParams.set(name, value);
  url.searchParams.delete("page");
  if (name === "namespace" && url.searchParams.has("object")) url.searchParams.set("view", "workloads");
  go(url, delay);
}

// The slider is finer near the present: the age grows with the square of the distance from it.
function timeOf(slider) {
  const [begins, now] = [Number(slider.dataset.begins), Number(slider.dataset.now)];
  const age = (1 - slider.value / slider.max) ** 2 * (now - begins);
  return age === 0 ? "" : new Date(Math.ceil(now - age)).toISOString();
}

document.addEventListener("click", (event) => {
  if (event.target.matches(".command")) {
    event.preventDefault();
    navigator.clipboard?.writeText(event.target.textContent).catch(() => {});
  }
  const link = event.target.closest("a[href]");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  document.querySelector("input:focus")?.blur();
  if (!link.matches(".time")) scrollTo(0, 0);
  go(link.getAttribute("href"));
});

document.addEventListener("input", ({ target }) => {
  if (target.name === "search") set("search", target.value, INPUT_DELAY_MS);
  if (target.name === "slider") set("at", timeOf(target), INPUT_DELAY_MS);
});

document.addEventListener("change", ({ target }) => {
  if (target.name !== "namespace" && target.name !== "at") return;
  set(target.name, target.value);
  target.blur();
});

addEventListener("popstate", show);
refreshIn(REFRESH_MS);
