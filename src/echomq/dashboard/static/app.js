// Live updates, relative times and confirmations. Every page also works without this script.
(() => {
  const main = () => document.getElementById("main");
  const liveToggle = document.getElementById("live");
  const connection = document.getElementById("connection");
  const dialog = document.getElementById("confirm");

  // Relative times. The page states its own time, so the browser's clock may be wrong.

  const UNITS = [["d", 86400], ["h", 3600], ["m", 60], ["s", 1]];
  let clockOffset = 0;

  function twoUnits(seconds) {
    const parts = [];
    for (const [unit, length] of UNITS) {
      const count = Math.floor(seconds / length);
      seconds %= length;
      if (count || parts.length) parts.push(count ? count + unit : "");
    }
    return parts.slice(0, 2).join(" ").trim();
  }

  function updateTimes() {
    for (const element of document.querySelectorAll("time[data-relative]")) {
      const seconds = Math.round((Date.parse(element.dateTime) - Date.now() - clockOffset) / 1000);
      element.textContent = !seconds ? "now" : seconds > 0 ? `in ${twoUnits(seconds)}` : `${twoUnits(-seconds)} ago`;
    }
  }

  function syncClock() {
    clockOffset = Date.parse(main().dataset.now) - Date.now();
  }

  syncClock();
  setInterval(() => isPaused() || updateTimes(), 1000);

  // Live updates. htmx requests the page again, and idiomorph changes only what differs.

  function isPaused() {
    return liveToggle?.getAttribute("aria-pressed") === "false";
  }

  function showProblem(message) {
    if (connection.textContent !== message) connection.textContent = message;
    connection.hidden = !message;
    document.body.classList.toggle("is-stale", Boolean(message));
  }

  liveToggle?.addEventListener("click", () => liveToggle.setAttribute("aria-pressed", isPaused()));

  // Rows must not move while the pointer approaches their buttons, or the click would hit another job or lane.
  const AIM_MS = 3000;
  let aimedAt = -Infinity;

  for (const name of ["pointermove", "pointerdown"]) {
    document.addEventListener(name, ({ target }) => {
      aimedAt = target.closest?.("table")?.querySelector("form") ? performance.now() : -Infinity;
    });
  }

  // An expensive page, such as a day of charts for many queues, refreshes less often.
  const REST_FACTOR = 4;
  const MAX_REST_MS = 15000;
  let sentAt = 0;
  let restUntil = 0;

  document.addEventListener("htmx:beforeSend", () => (sentAt = performance.now()));
  document.addEventListener("htmx:beforeOnLoad", ({ detail }) => {
    const restMs = Math.min(REST_FACTOR * (performance.now() - sentAt), MAX_REST_MS);
    if (detail.xhr.status === 200) restUntil = performance.now() + restMs;
  });

  document.addEventListener("htmx:beforeRequest", (event) => {
    const isResting = performance.now() < restUntil;
    const isSelecting = !getSelection().isCollapsed;
    const isLive = main().hasAttribute("hx-get"); // A refresh can remove it, which does not stop the polling.
    if (!isLive || isResting || isPaused() || document.hidden || dialog.open || isSelecting) event.preventDefault();
  });

  document.addEventListener("htmx:beforeSwap", ({ detail }) => {
    const { status, responseText } = detail.xhr;
    const page = new DOMParser().parseFromString(responseText, "text/html");
    detail.isError = false;
    // A 404 replaces the page, because what it showed has been deleted.
    detail.shouldSwap = (status === 200 || status === 404) && page.querySelector("#main[data-now]") !== null;
    if (detail.shouldSwap || main().querySelector("[data-error]")) {
      showProblem("");
      if (performance.now() - aimedAt < AIM_MS) detail.shouldSwap = false;
    } else {
      const title = page.querySelector("[data-error] h1")?.textContent ?? "Cannot update this page";
      const reason = page.querySelector("[data-error-message]")?.textContent ?? "you may need to sign in again";
      showProblem(`${title}: ${reason.replace(/\.$/, "")}. Showing the last known state and retrying.`);
    }
  });

  for (const name of ["htmx:sendError", "htmx:timeout"]) {
    document.addEventListener(name, () => showProblem("Cannot reach the dashboard. Showing the last known state and retrying."));
  }

  document.addEventListener("htmx:afterSettle", syncClock);
  document.addEventListener("input", (event) => event.target.form?.classList.add("is-edited"));

  if (window.Idiomorph) {
    Object.assign(Idiomorph.defaults.callbacks, {
      beforeNodeMorphed: (node) => !node.matches?.("canvas, form.is-edited"),
      beforeAttributeUpdated: (name, node) => !(name === "open" && node.matches("details")),
    });
  }

  // Confirmations and the loading state.

  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (form.method !== "post") return;
    if (!form.dataset.confirm) {
      form.setAttribute("aria-busy", "true");
      return;
    }
    event.preventDefault();
    // A refresh that is already under way can reuse the form for another row, so submit a copy.
    const copy = Object.assign(form.cloneNode(true), { hidden: true });
    document.getElementById("confirm-message").textContent = form.dataset.confirm;
    const button = form.querySelector("button");
    const className = button.matches(".danger") ? "danger solid" : "primary";
    Object.assign(document.getElementById("confirm-accept"), { textContent: button.textContent, className });
    dialog.returnValue = "";
    dialog.onclose = () => dialog.returnValue && document.body.appendChild(copy).submit();
    dialog.showModal();
  });

  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.matches("input, select, textarea")) return;
    event.preventDefault();
    document.getElementById("job-search")?.focus();
  });
})();
