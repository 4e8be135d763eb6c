// The site's page. All texts become text nodes, so nothing that an organiser writes is markup.
"use strict";

const EVERY_MS = 2000;
const TONES = { waiting: "warn", approved: "good", "used up": "warn", rejected: "", withdrawn: "", retracted: "" };
const DECISIONS = {
  approve: {
    verb: "Approve",
    isPossible: (study) => study.state !== "retracted",
    consequence: "Its code will run on the site's data.",
  },
  reject: {
    verb: "Reject",
    isPossible: (study) => study.state === "waiting",
    consequence: "The organiser learns that the site refuses this proposal.",
    ofApproved: "Approved versions stay approved until you withdraw:",
  },
  withdraw: {
    verb: "Withdraw",
    isPossible: (study) => study.approved_versions.length > 0,
    consequence: "Nothing more of this study leaves the site. Updates that were sent stay in the model.",
    ofApproved: "This ends all its approved versions:",
  },
};

const $ = (id) => document.getElementById(id);
// The server's last answer, from which draw() makes the whole page.
let site = null;
// Only the person chooses another study. The one on the screen is this one, or none.
let chosen = null;
let shown = null;
// The tab that was open before a reload, until its study is on the screen again.
let reloadedTab = null;
// The study and its last decision, from which the form for the data was filled.
let filledFrom = null;
// The server's answer to this tab's last decision.
let done = null;
// The numbers of the last request for the site's state, and of the one whose answer is on the screen.
let requested = 0;
let answered = 0;

function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  for (const child of children.flat(2)) made.append(child);
  return made;
}

// Leaves equal contents alone, so that a selection, the focus and open folds survive.
function fill(id, ...children) {
  const fresh = element("div", "", ...children);
  if (fresh.innerHTML === $(id).filledWith) return;
  $(id).filledWith = fresh.innerHTML;
  $(id).replaceChildren(...fresh.childNodes);
}

// The link stays in the browser's history, so the server ends it, and gives this tab a token.
async function useLink() {
  const secret = location.hash.slice(1);
  history.replaceState(null, "", "/");
  if (!secret) return;
  try {
    sessionStorage.setItem("token", (await request("token", secret, {})).token);
    sessionStorage.removeItem("view"); // the link may be that of another site
  } catch {
    // This tab may have a token already. Otherwise, the next request shows what is wrong.
  }
}

function restoreView() {
  const view = JSON.parse(sessionStorage.getItem("view"));
  if (view) ({ study: chosen, tab: reloadedTab } = view);
}

function saveView(tab) {
  sessionStorage.setItem("view", JSON.stringify({ study: { ...keyOf(chosen), name: chosen.name }, tab }));
}

const ask = (question, query = "") => request(`site${query}`, sessionStorage.getItem("token"), question);

async function request(path, secret, body) {
  const headers = { Authorization: `Bearer ${secret}` };
  const post = body && { method: "POST", body: JSON.stringify(body) };
  const response = await fetch(path, { headers, ...post }).catch(() => {
    throw new Error("The page's server does not answer. Its operator starts it with fluffle site page.");
  });
  const answer = await response.json().catch(() => ({ error: `The page's server has failed (${response.status}). Its log says why.` }));
  if (answer.error) throw Object.assign(new Error(answer.error), { bad_paths: answer.bad_paths });
  return answer;
}

const keyOf = ({ sha256, federation }) => ({ sha256, federation });
const about = (study, action) => ({ action, ...keyOf(study) });
const isSame = (one, other) => one?.sha256 === other?.sha256 && one?.federation === other?.federation;
// The approval whose data and mapping hold unless the form names others. That of another version is only an offer.
const reused = () => (!shown.offer || $("like").checked ? shown.earlier : null);
// The change of the mapping's file that an approval would now leave out.
const unusedChange = () => (paths().mapping || paths().without_mapping ? null : reused()?.change);
const versions = () => site.studies.flatMap((study) => study.versions);
const paths = () => ({
  data: $("data").value.trim(),
  mapping: $("mapping").value.trim(),
  like: reused()?.like ?? "",
  without_mapping: $("no-mapping").checked,
});
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// ---- drawing

function facts(byName, bad = "") {
  const pair = ([name, text]) => [element("dt", "", name), element("dd", name === bad ? "bad" : "", text)];
  return element("dl", "", Object.entries(byName).map(pair));
}

function changedLines(lines) {
  return element("ul", "code", lines.map((line) => element("li", { "+": "good", "-": "bad" }[line[0]] ?? "", line)));
}

function part([heading, lines]) {
  const item = (line) => {
    if (line.startsWith("  ")) return element("li", "below", line.slice(2));
    return element("li", heading.startsWith("changes") && /^\w+ PROTECTION/.test(line) ? "weaker" : "", line);
  };
  const list = heading.startsWith("changes in the files") ? changedLines(lines) : element("ul", "", lines.map(item));
  return [element("h3", "", heading), list];
}

function mappingChange(change) {
  return change ? [element("p", "", change.heading), changedLines(change.lines)] : [];
}

function file([heading, lines]) {
  return [element("h3", "", heading), element("ol", "code", lines.map((line) => element("li", "", line)))];
}

function table([heads, ...rows]) {
  const cell = (content, place) => {
    const made = element("td", "", content);
    made.dataset.heading = content && heads[place]; // a phone shows it before the value
    return made;
  };
  const head = element("thead", "", element("tr", "", heads.map((text) => element("th", "", text))));
  return element("table", "", head, element("tbody", "", rows.map((cells) => element("tr", "", cells.map(cell)))));
}

function result({ title, rows, notes }) {
  const below = notes.map((note) => element("p", "none", note));
  const figures = rows.length > 1 ? element("div", "scroll", table(rows)) : "";
  return element("section", "card", element("h3", "", title), figures, below);
}

function slice({ caption, source }) {
  const picture = Object.assign(element("img", ""), { src: source, alt: caption });
  return element("figure", "", picture, element("figcaption", "none", caption));
}

function drawProgress(text) {
  for (const one of document.querySelectorAll(".progress")) one.textContent = text;
}

function failure(error) {
  const button = element("button", "", "Release…");
  button.value = error.id; // so that fill() replaces the button of another study's equal text
  button.hidden = error.is_released;
  button.onclick = () => askToRelease(error);
  const text = element("p", "code quoted", error.text);
  return element("section", "card", element("h3", "", error.title), text, element("p", "", error.state), button);
}

function draw() {
  drawSite();
  // The site deletes old retracted studies.
  const isGone = chosen && !versions().some((one) => isSame(one, chosen));
  $("trouble").textContent = isGone ? `The site no longer has the study ${chosen.name}. Choose another.` : "";
  if (!site.study || !isSame(site.study, chosen)) show(null, "");
  else if (site.study.cause) drawUnreadable(site.study);
  else drawStudy(site.study);
}

function drawLost(error) {
  $("trouble").textContent = error.message + (site ? " What you see may be out of date." : "");
  $("connection").textContent = $("waiting").textContent = "";
  fill("about");
}

function drawSite() {
  $("warning").textContent = site.warning;
  $("folder").textContent = site.folder;
  document.title = $("name").textContent = `Site ${site.name}`;
  const isConnected = site.federations.every((one) => one.is_connected);
  $("connection").textContent = isConnected ? "connected" : "not connected";
  $("connection").className = `badge ${isConnected ? "good" : "bad"}`;
  const waiting = versions().filter((one) => one.state === "waiting").length;
  $("waiting").textContent = waiting ? `${waiting} waiting for your decision` : "";
  const where = (name) => (site.federations.length > 1 ? ` (federation ${name})` : "");
  fill("about", site.federations.map((one) => element("p", "", `The site ${one.text}${where(one.name)}.`)));
  const entries = site.studies.map((study) => entry(study, where(study.federation)));
  fill("studies", entries.length ? entries : element("p", "card", "No study was proposed yet."));
}

function entry(study, where) {
  const head = choosing(
    study, "head",
    element("b", "", study.name + where),
    element("p", "", study.purpose),
    element("p", "calm", study.only_validates ? "The site only validates." : ""),
  );
  return element("section", "card", head, study.versions.map((one) => versionButton(one, study.purpose)));
}

function versionButton(version, purpose) {
  const button = choosing(
    version, "",
    element("span", `badge ${TONES[version.state]}`, version.state),
    element("p", "", version.date),
    element("p", "none", version.sha256.slice(0, 12)),
    element("p", "none", version.changes.length ? `Changed: ${version.changes.join(", ")}` : ""),
    element("p", "", version.purpose === purpose ? "" : version.purpose),
    element("p", "calm", version.has_run ? "✓ This version has run." : ""),
    element("p", "bad", version.error_count ? counted(version.error_count, "error") : ""),
  );
  button.setAttribute("aria-current", isSame(version, chosen));
  return button;
}

function choosing(version, className, ...children) {
  const button = element("button", className, ...children);
  button.value = version.sha256; // so that fill() keeps no button of another study
  button.onclick = () => {
    if (!isSame(version, chosen)) reloadedTab = null;
    chosen = version;
    draw();
    refresh();
  };
  return button;
}

function drawTerms({ name, date, state, review, first, errors, packages_note }) {
  const parts = (isFirst) => Object.entries(review.parts).filter(([heading]) => first.includes(heading) === isFirst);
  const warnings = [
    review.facts["audit log"] && `The audit log is ${review.facts["audit log"]}`,
    errors.length && `${errors[0].title}. See the tab Errors.`,
    packages_note,
  ];
  const standing = { waiting: "It waits for your decision.", retracted: "The organiser has retracted this proposal." };
  fill(
    "purpose",
    element("h2", "", `Study ${name} `, element("span", "", `in the version of ${date}`)),
    element("p", TONES[state], standing[state] ?? `It was ${review.facts.state}.`),
    warnings.filter(Boolean).map((text) => element("p", "notice bad", text)),
    parts(true).map(part),
  );
  fill("files", Object.entries(review.files).map(file));
  fill("review", facts(review.facts, "audit log"), parts(false).map(part));
}

function drawResults(study) {
  const version = ({ sha256, state, date, tables, folded }) => [
    sha256 === study.sha256 ? "" : element("h2", "", `From the ${state} version ${sha256.slice(0, 12)} of ${date}`),
    tables.map(result),
    folded.length ? element("details", "card", element("summary", "", "Each run, with its model"), element("div", "tab", folded.map(result))) : "",
  ];
  const none = study.only_validates ? "The site has measured no model for this version" : "The site has no result of this version";
  const hasOwn = study.results[0]?.sha256 === study.sha256;
  const lack = element("p", "card", `${none} of the study.`, study.errors.length ? " See the tab Errors." : "");
  fill("versions", hasOwn ? [] : lack, study.results.flatMap(version));
}

// Paper leaves the page behind, so it must say what it is about.
function drawLetterhead({ name, sha256, date, state, report }) {
  const { site: where, "as of": now } = report.facts;
  const about = { version: `of ${date}`, hash: sha256, site: where, state: `${state}, as of ${now}` };
  fill("letterhead", element("h2", "", `The study ${name} at ${site.name}`), facts(about));
}

// A later decision, such as one in a terminal, outdates the answer to this tab's.
function drawDone() {
  $("done").textContent = done && isSame(done, shown) && done.decided_at === shown.decided_at ? done.lines.join("\n") : "";
  $("done").className = `notice ${done?.warns ? "warn" : "good"}`;
}

function drawBadPaths(lines) {
  for (const [id, line] of Object.entries(lines)) {
    $(`${id}-fault`).textContent = line;
    $(id).setAttribute("aria-invalid", Boolean(line));
  }
}

function drawOffer() {
  $("offer").hidden = !shown.offer;
  $("offered").textContent = shown.offer;
  const earlier = reused();
  const hasMapping = earlier ? earlier.mapping_lines.length : shown.usual_mapping;
  $("removal").hidden = !(shown.columns.length && hasMapping);
  if ($("removal").hidden) $("no-mapping").checked = false;
  $("mapping").disabled = $("no-mapping").checked;
  $("mapping").placeholder = (!$("no-mapping").checked && (earlier?.mapping ?? shown.usual_mapping)) || "none";
  $("approved-mapping").hidden = !shown.earlier?.mapping_lines.length;
  fill("mapping-lines", shown.earlier?.mapping_lines.join("\n") ?? "");
  $("changed").hidden = !unusedChange();
  fill("change", mappingChange(unusedChange()));
}

function show(study, pane) {
  shown = study;
  for (const id of ["study", "unreadable"]) $(id).hidden = id !== pane;
  for (const button of document.querySelectorAll(".decides")) button.hidden = !(study && DECISIONS[button.value].isPossible(study));
}

// Nobody approves what the page cannot show, but no error may hinder a withdrawal.
function drawUnreadable(study) {
  show(study, "unreadable");
  saveView("terms");
  fill(
    "cause",
    element("h2", "", `Study ${study.name}`),
    element("p", "none", `Hash: ${study.sha256}`),
    element("p", TONES[study.state], `It is ${study.state}.`),
    element("p", "notice bad", study.cause),
  );
}

function drawStudy(study) {
  const isOther = !isSame(study, filledFrom);
  if (isOther || study.earlier?.like !== shown?.earlier?.like) $("like").checked = false;
  show(study, "study");
  const { review, report, errors } = study;
  drawTerms(study);
  drawProgress(study.progress);
  drawOffer();
  drawResults(study);
  drawLetterhead(study);
  drawDone();
  const title = element("h2", "", `The study ${study.name} at ${review.facts.site}: what was read, and what has left`);
  fill("report", title, facts(report.facts, study.is_intact ? "" : "audit log"), Object.entries(report.parts).map(part));
  fill("errors", element("p", "card", errors.length ? study.before_release : "The site has kept no error."), errors.map(failure));
  $("errors-tab").textContent = errors.length ? `Errors (${errors.length})` : "Errors";
  $("data-form").hidden = study.state === "retracted";
  $("decisions").hidden = [...$("decisions").children].every((button) => button.hidden);
  $("decisions").firstElementChild.textContent = study.approved_versions.includes(study.sha256) ? "Approve again…" : "Approve…";
  if (isOther || study.decided_at !== filledFrom.decided_at) fillForm();
  if (isOther) openTab(reloadedTab ?? "terms");
  saveView($("tabs").querySelector("[aria-current=true]").value);
}

function fillForm() {
  filledFrom = shown;
  $("data").value = shown.data;
  $("mapping").value = "";
  $("like").checked = $("no-mapping").checked = false;
  for (const one of document.querySelectorAll(".of-table")) one.hidden = !shown.columns.length;
  $("check").textContent = shown.has_files ? "Check the scans" : "Check the table";
  $("layout").hidden = !shown.has_files;
  drawForm();
}

// A check of other inputs says nothing about these.
function drawForm() {
  drawOffer();
  drawFit();
}

function drawFit({ lines = [], tone = "bad", columns = [], faults = [], slices = [], bad_paths } = {}) {
  drawBadPaths({ data: "", mapping: "", ...bad_paths });
  $("unusable").hidden = !faults.length;
  $("faults").textContent = faults.join("\n");
  fill("slices", slices.map(slice));
  $("verdict").textContent = lines.join("\n");
  $("verdict").className = `notice ${tone}`;
  const mark = (one) => (one ? element("span", one.fits ? "good" : "bad", one.fits ? "✓ " : "✗ ", one.text) : "");
  const rows = shown.columns.map((cells, place) => [...cells, mark(columns[place])]);
  fill("columns", table([["column", "meaning", "the study needs", shown.has_files ? "your data" : "your table"], ...rows]));
}

function openTab(name) {
  done = reloadedTab = null;
  saveView(name);
  drawDone();
  for (const button of $("tabs").children) {
    button.setAttribute("aria-current", button.value === name);
    $(button.value).hidden = button.value !== name;
  }
}

// ---- acting

// Returns the answer to a question about the form's paths, unless they have changed meanwhile.
async function askAboutPaths(action) {
  const question = () => shown?.review && { ...about(shown, action), ...paths() };
  const asked = question();
  if (!asked) return;
  const answer = await ask(asked).catch((error) => ({ lines: error.bad_paths ? [] : [error.message], bad_paths: error.bad_paths }));
  if (JSON.stringify(asked) === JSON.stringify(question())) return answer;
}

async function checkPaths() {
  drawBadPaths((await askAboutPaths("paths"))?.bad_paths ?? {});
}

async function checkTable(event) {
  event.preventDefault();
  if (!shown.columns.length) return checkPaths(); // Enter submits the form even without its button
  $("check").disabled = true;
  const fit = await askAboutPaths("fit");
  $("check").disabled = false;
  drawProgress("");
  if (fit) drawFit(fit);
  if (fit?.bad_paths) checkPaths(); // the other one may be bad, too
}

function askToConfirm(action) {
  const approves = action === "approve";
  if (approves && !$("data-form").reportValidity()) return;
  const { verb, consequence, ofApproved } = DECISIONS[action];
  const question = { ...about(shown, action), ...(approves && { ...paths(), decided_at: shown.decided_at }) };
  const mapping = question.mapping || $("mapping").placeholder;
  const lines = [approves ? `${consequence} ${shown.isolation}` : consequence, "", `Hash: ${question.sha256}`];
  if (approves) lines.push(`Data: ${question.data}`);
  if (approves && shown.columns.length) lines.push(`Mapping: ${mapping}`);
  if (!approves && shown.approved_versions.some((one) => one !== shown.sha256)) {
    lines.push(`${ofApproved} ${shown.approved_versions.map((one) => one.slice(0, 12)).join(", ")}`);
  }
  if (approves && shown.budget_note) lines.push(shown.budget_note);
  const fields = approves ? ["trainings", "evaluations"] : ["reason"];
  openDialog(question, verb, `the study ${shown.name}`, lines.join("\n"), fields);
  if (!approves) return;
  $("limits").textContent = shown.limits_note;
  const unused = element("p", "", "This approval does not use the file. To use it, cancel and choose it in the form.");
  if (unusedChange()) fill("unused-change", mappingChange(unusedChange()), unused);
}

function askToRelease(error) {
  const consequence = `${shown.before_release} The organiser gets exactly this text, with the names of the study and the run:`;
  openDialog({ ...about(shown, "release"), error: error.id }, "Release", "this text", consequence, [], error.text);
}

function openDialog(question, verb, what, consequence, fields, quoted = "") {
  $("question").textContent = `${verb} ${what}?`;
  $("consequence").textContent = consequence;
  $("released").textContent = quoted;
  $("released").hidden = !quoted;
  $("confirm").textContent = verb;
  $("decision").reset();
  $("refusal").textContent = $("limits").textContent = "";
  fill("unused-change");
  for (const id of ["trainings", "evaluations"]) $(id).value = shown[id] ?? "";
  for (const id of ["trainings", "evaluations", "reason"]) $(id).parentElement.hidden = !fields.includes(id);
  $("decision").onsubmit = (event) => decide(event, question);
  $("dialog").showModal();
}

async function decide(event, question) {
  event.preventDefault();
  $("confirm").disabled = true;
  try {
    const amounts = { trainings: $("trainings").value || null, evaluations: $("evaluations").value || null };
    const entered = { person: $("person").value, reason: $("reason").value, ...amounts };
    done = { ...keyOf(question), ...(await ask({ ...question, ...entered })) };
    $("dialog").close();
    scrollTo(0, 0);
    refresh(); // not awaited, because the next decision needs the button
  } catch (error) {
    $("refusal").textContent = error.message;
    if (error.bad_paths) {
      $("dialog").close();
      drawBadPaths(error.bad_paths);
      $(Object.keys(error.bad_paths)[0]).focus();
      checkPaths(); // the other one may be bad, too
    }
  }
  $("confirm").disabled = false;
}

async function refresh() {
  const number = ++requested;
  const answer = await ask(undefined, chosen ? `?${new URLSearchParams(keyOf(chosen))}` : "").catch((error) => error);
  if (number < answered) return;
  answered = number;
  if (answer instanceof Error) return drawLost(answer);
  site = answer;
  chosen ??= site.study;
  draw();
}

// Checking a long audit log takes time, which the site needs for its trainings.
async function keepFresh() {
  const began = performance.now();
  try {
    if (!document.hidden) await refresh();
  } finally {
    setTimeout(keepFresh, Math.max(EVERY_MS, 5 * (performance.now() - began)));
  }
}

for (const button of $("tabs").children) button.onclick = () => openTab(button.value);
for (const button of document.querySelectorAll(".decides")) button.onclick = () => askToConfirm(button.value);
$("data-form").onsubmit = checkTable;
$("data-form").oninput = drawForm;
$("data-form").onchange = checkPaths;
$("like").onchange = () => {
  $("data").value = $("like").checked ? shown.earlier.data : shown.data;
  $("mapping").value = "";
  drawOffer();
};
$("no-mapping").onchange = () => ($("mapping").value = "");
$("use-file").onclick = () => {
  $("mapping").value = unusedChange().file;
  drawForm();
  checkPaths();
};
$("cancel").onclick = () => $("dialog").close();
for (const button of document.querySelectorAll(".print")) button.onclick = () => print();
addEventListener("hashchange", useLink);
useLink().then(restoreView).then(keepFresh);
