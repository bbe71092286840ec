const $ = (id) => document.getElementById(id);
const STATES = { active: "Importing", retrying: "Retrying", completed: "Completed", cancelled: "Cancelled", dead: "Failed", absent: "Ended" };
let upload; // The latest upload.
let source; // The stream of its job.

async function request(path, options) {
  const response = await fetch(path, options);
  if (response.ok) return response.json();
  const { detail } = await response.json().catch(() => ({}));
  const message = detail?.[0]?.msg ?? detail ?? "Something went wrong. Try again.";
  throw Object.assign(new Error(message), { status: response.status });
}

function post(path, value) {
  return request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(value) });
}

function showError(error) {
  if (error.status === 401) $("welcome").hidden = false;
  else $("error").textContent = error.message;
}

function showList(id, lines) {
  $(id).replaceChildren(...lines.map((textContent) => Object.assign(document.createElement("li"), { textContent })));
}

async function loadOverview() {
  const overview = await request("overview");
  upload = overview.upload;
  $("welcome").hidden = true;
  $("account").hidden = false;
  $("name").textContent = overview.name;
  $("schedule").textContent = `Each day's report is ready at 02:30 in ${overview.timezone}.`;
  showList("endpoints", overview.endpoints);
  showList("reports", overview.reports.map((each) => `${each.day}: ${each.new_contacts.toLocaleString()} new contacts`));
}

function showJob(job) {
  const rows = job.done ? upload.stored : Math.max(upload.stored, Math.round((job.fraction ?? 0) * upload.rows));
  $("job").hidden = false;
  $("filename").textContent = upload.filename;
  $("progress").value = upload.rows ? rows / upload.rows : 1;
  $("state").textContent = `${STATES[job.state] ?? "Waiting"}: ${rows.toLocaleString()} of ${upload.rows.toLocaleString()} rows`;
  $("stop").hidden = job.done;
  $("import").disabled = !job.done;
}

// Every stream starts with the current status, so a reload or a reconnect needs no code of its own.
function followJob() {
  source?.close();
  if (!upload) return;
  const job = {};
  source = new EventSource(`jobs/${upload.job_id}/events`);
  source.onmessage = async (event) => {
    Object.assign(job, JSON.parse(event.data));
    if (job.done) {
      source.close();
      await loadOverview().catch(showError); // The database has the exact number of rows.
    }
    showJob(job);
  };
  // The browser reconnects by itself, except after an error response, such as a proxy's 502 during a deploy.
  source.onerror = () => source.readyState === EventSource.CLOSED && setTimeout(followJob, 3000);
}

function onSubmit(id, action) {
  $(id).addEventListener("submit", async (event) => {
    event.preventDefault();
    if ($(id).ariaBusy) return;
    $(id).ariaBusy = "true";
    $("error").textContent = "";
    await action(Object.fromEntries(new FormData($(id)))).catch(showError);
    $(id).ariaBusy = null;
  });
}

onSubmit("sign-up", (fields) => post("tenants", fields).then(loadOverview));
onSubmit("upload", async ({ file }) => {
  await request(`imports?filename=${encodeURIComponent(file.name)}`, { method: "POST", body: file });
  $("upload").reset();
  await loadOverview();
  followJob();
});
onSubmit("cancel", () => post(`jobs/${upload.job_id}/cancel`));
onSubmit("add-endpoint", async (fields) => {
  const { secret } = await post("endpoints", fields);
  $("add-endpoint").reset();
  $("notice").textContent = `Check signatures with this secret, which is only shown once: ${secret}`;
  await loadOverview();
});
onSubmit("send-event", async () => {
  await post("events");
  $("notice").textContent = "The event is on its way.";
});

$("timezone").value = Intl.DateTimeFormat().resolvedOptions().timeZone;
loadOverview().then(followJob, showError);
