// The live page. Names come from clients, so they are only inserted as text (textContent), not as markup.
'use strict';

const at = id => document.getElementById(id);
// All that the page shows follows from the server's last state, and from whether the server is lost.
// The server alone decides whether a run is alive: see run_life.py.
let state = null, isLost = false;
let ahead = 0, events = null, watchdog = null, chosen = '';
// The labels of further runs whose curves are shown.
const compared = new Set();

function choose() {
  try { chosen = decodeURIComponent(location.hash.slice(1)); } catch { chosen = ''; }
}

function element(tag, text = '', kind = '') {
  const made = document.createElement(tag);
  made.textContent = text;
  if (kind) made.className = kind;
  return made;
}

// ---- numbers as text

const count = value => value === null || value === undefined ? '–' : value.toLocaleString('en');
const short = value => value === null || value === undefined ? '–'
  : Math.abs(value) >= 1000 ? count(Math.round(value)) : String(Number(value.toPrecision(3)));

function span(seconds) {
  if (seconds === null || seconds === undefined) return '–';
  if (seconds < .9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 100) return `${Number(seconds.toFixed(seconds < 10 ? 1 : 0))} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 100) return `${minutes} min`;
  const hours = Math.round(seconds / 3600);
  return hours < 48 ? `${hours} h` : `${Math.round(seconds / 86400)} d`;
}

// Metrics have the same format as in the terminal: see metric_text in schemas/metrics/criterion.py.
const isShare = name => /^(validation_|personal_|global_)*accuracy$/.test(name);
// Python rounds a tie to the even digit, and toFixed does not. A text gives the format all digits of the number.
const roundedTo = (digits, value) =>
  new Intl.NumberFormat('en', {...digits, roundingMode: 'halfEven', useGrouping: false}).format(value.toExponential(60));
function metric(name, value) {
  if (value === undefined) return '–';
  if (value === null) return 'not finite';
  if (isShare(name)) return `${roundedTo({minimumFractionDigits: 2, maximumFractionDigits: 2}, value * 100)}%`;
  const rounded = Number(roundedTo({maximumSignificantDigits: 4}, value)), size = Math.abs(rounded);
  return size && (size < 1e-4 || size >= 1e4) ? rounded.toExponential().replace(/(?<=e.)(\d)$/, '0$1') : String(rounded);
}

const titleOf = name => `${name.startsWith('validation_') ? '' : 'test '}${name.replaceAll('_', ' ')}`;
const several = (times, word) => `${count(times)} ${word}${times === 1 ? '' : 's'}`;

function bytes(value) {
  for (const [unit, size] of [['GB', 1e9], ['MB', 1e6], ['kB', 1e3]])
    if (value >= size) return `${short(value / size)} ${unit}`;
  return `${value} B`;
}

// Without the server, time stands still.
const now = () => isLost ? state.now : Date.now() / 1000 - ahead;
const age = when => Math.max(0, Math.round(now() - when));
const ago = when => when === null ? '–' : age(when) < 2 ? 'now' : `${span(age(when))} ago`;

// ---- parts of the page

function tile(name, value, more = '', kind = '') {
  const made = element('div', '', 'card tile');
  made.append(element('span', name), element('b', value, kind), element('small', more));
  return made;
}

function progress(name, value, most) {
  const made = document.createElement('progress');
  made.max = Math.max(1, most);
  made.value = Math.min(value, made.max);
  made.setAttribute('aria-label', name);
  return made;
}

function meter(name, value, most, text) {
  const made = element('div'), line = element('p', name);
  line.append(element('span', text));
  made.append(line, progress(name, value, most));
  return made;
}

// columns: [heading, text of a row, whether it is a number]
function table(place, columns, rows, none, more = 0) {
  if (!rows.length) return place.replaceChildren(element('p', none, 'none'));
  const made = document.createElement('table'), head = made.createTHead().insertRow();
  for (const [name, , number] of columns) head.append(element('th', name, number ? 'number' : ''));
  const body = made.createTBody();
  for (const row of rows) {
    const line = body.insertRow();
    for (const [name, text, number] of columns)
      line.appendChild(element('td', text(row), number ? 'number' : 'name')).dataset.heading = name;
  }
  place.replaceChildren(made);
  if (more) place.append(element('p', `and ${count(more)} more`, 'none'));
}

// ---- a run

const KINDS = {finished: 'good', running: 'calm', resting: 'calm', aborted: 'bad', failed: 'bad', interrupted: 'bad'};

function aggregator(run) {
  if (!run.heard_at) return null;
  if (run.live?.broker) return ['aggregator without a broker', 'warn'];
  if (run.live && !run.live.virtual) return ['aggregator at work', ''];
  return [`last record ${ago(run.heard_at)}`, ''];
}

const STATES = {there: '', away: 'warn', refused: 'bad', connecting: 'calm'};
const broker = ({state, version}) => [`RabbitMQ ${state === 'there' ? version : state}`, STATES[state]];

function health(run) {
  const parts = [aggregator(run), run.epoch > 1 && [`started ${run.epoch} times`, ''], run.broker && broker(run.broker)];
  at('health').replaceChildren(...parts.filter(Boolean)
    .map(([text, kind], index) => element('span', `${index ? ' · ' : ''}${text}`, kind)));
}

const ofVersions = (limit, between) => limit < 2 ** 53 ? between + limit : '';

function versionTile({version, of_versions, elapsed_s, of_minutes}) {
  const made = tile('version', count(Math.max(0, version)));
  if (of_minutes) {
    made.querySelector('small').append(progress('time', elapsed_s, 60 * of_minutes), `${span(elapsed_s)} of ${span(60 * of_minutes)}`);
    return made;
  }
  if (!ofVersions(of_versions, '/')) return made;  // an endless run
  made.querySelector('b').append(element('i', ` of ${count(of_versions)}`));
  made.querySelector('small').append(progress('versions', Math.max(0, version), of_versions));
  return made;
}

// The first curve is the metric that decides. Its value on test examples is shown as soon as there is one.
function metricTile({curves: all, diverged_at, result_version}) {
  const hasDiverged = diverged_at !== null, curves = all.filter(({shown}) => shown);
  if (!curves.length) return hasDiverged ? tile('evaluation', 'diverged', '', 'bad') : tile('evaluation', '–', 'none');
  const lost = curves.find(({shown}) => shown[VALUE] === null);
  const {name, shown} = (hasDiverged && lost) || (curves.find(curve => curve.name === curves[0].name.replace(/^validation_/, '')) ?? curves[0]);
  const where = `in version ${count(shown[VERSION])}${result_version === null ? '' : ', the result'}`;
  if (hasDiverged && lost) return tile(titleOf(name), 'diverged', `not finite ${where}`, 'bad');
  if (hasDiverged) return tile(titleOf(name), metric(name, shown[VALUE]), `${where}; the run diverged`, 'bad');
  return tile(titleOf(name), metric(name, shown[VALUE]), where);
}

function tiles(run) {
  const rejected = run.rejected.reduce((sum, [, times]) => sum + times, run.rejected_more);
  const leftovers = new Map(run.rejected).get('unknown_run') ?? 0;
  const late = new Map(run.rejected).get('late') ?? 0;
  const goes = run.status === 'running' && !run.is_held_up;
  const pace = run.pace_s === null || run.virtual ? '' : `${span(run.pace_s)} a version`;
  at('tiles').replaceChildren(
    versionTile(run), metricTile(run),
    tile(run.virtual ? 'virtual time' : 'time', span((run.live ?? run).elapsed_s),
      run.virtual && !run.elapsed_s && run.counted ? 'turns take no time without [devices]' : goes && run.left_s ? `about ${span(Math.ceil(run.left_s))} left` : pace),
    tile('updates counted', count(run.counted), run.counted ? `mean staleness ${short(run.mean_staleness)}` : ''),
    run.failures > run.dropouts ? tile('failures', count(run.failures), `and ${several(run.dropouts, 'dropout')}`, 'warn')
      : tile('dropouts', count(run.dropouts), `and ${several(run.failures, 'failure')}`),
    tile('rejected', count(rejected), leftovers ? `${count(leftovers)} of another run`
      : late ? `${count(late)} came too late` : `and ${several(run.duplicates, 'duplicate')}`,
      rejected > leftovers + late ? 'warn' : ''));
}

function meters(run) {
  const buffer = ['examples', 'deadline', 'round'].includes(run.trigger) ? `${count(run.buffered)} updates`
    : `${count(run.buffered)} of ${count(run.quorum)}${run.trigger === 'clients' ? ' clients' : ''}`;
  // The ledger has only the part of an open buffer that a partial checkpoint has saved.
  const saved = run.buffered ? [meter('open buffer, as saved', run.buffered, run.quorum, buffer)] : [];
  at('meters').replaceChildren(...run.live ? inHand(run.live) : saved);
}

function totals(run) {
  const closed = Object.entries(run.closed_by).filter(([, times]) => times)
    .map(([why, times]) => `${count(times)} by ${why}`).join(', ');
  at('totals').textContent = [
    closed && `buffers closed: ${closed}`, `traffic: ${bytes(run.bytes_up)} up, ${bytes(run.bytes_down)} down`,
    !run.virtual && run.train_fraction && `training: ${Math.round(run.train_fraction * 100)}% of the slots' time`,
  ].filter(Boolean).join(' · ');
}

// ---- the open buffer and clients in flight

function inHand(live) {
  const made = [], what = {examples: ' examples', clients: ' clients'}[live.trigger] ?? '';
  const more = what && live.buffered ? `, ${count(live.buffered)} updates` : '';
  made.push(meter('open buffer', live.filled, live.goal, live.phase === 'initialising' ? 'waiting for version 0'
    : live.trigger === 'deadline' ? `${count(live.filled)} updates`
      : `${count(live.filled)} of ${count(live.goal)}${what}${more}`));
  for (const [name, text] of live.transfers) made.push(meter(name, Number(/(\d+) %/.exec(text)?.[1] ?? 0), 100, text));
  if (live.in_flight === null) return made;
  const waits = live.waiting;
  made.push(meter('clients in flight', live.in_flight, live.concurrency,
    `${count(live.in_flight)} of ${count(live.concurrency)}${waits ? `, ${count(waits)} waiting for a worker` : ''}`));
  return made;
}

function turns(live) {
  at('turns-section').hidden = !live?.turns.length;
  if (!live) return;
  const since = live.virtual ? 0 : age(live.at);
  table(at('turns'), [
    ['client', row => row[4]], ['for', row => span(row[2] + since), true],
    ['since version', row => count(row[1]), true], ['trained by', row => row[3] || '–'],
  ], live.turns, '', (live.in_flight ?? 0) - live.turns.length);
}

const QUEUES = {
  'assignments': 'turns waiting for a worker', 'updates': 'updates waiting for the aggregator',
  'events': 'notices of workers that joined or left', 'updates.rejected': 'rejected messages, kept for inspection',
  'latest-model': 'models for workers that join late',
};

function queues(depths) {
  const rows = Object.keys(QUEUES).filter(name => depths[name]);
  at('queues-section').hidden = !rows.length;
  table(at('queues'), [
    ['queue', name => `${name}: ${QUEUES[name]}`],
    ['waiting', name => count(depths[name].ready), true],
    ['subscribers', name => count(depths[name].consumers), true],
  ], rows, '');
}

// ---- a federation, as its broker shows it

function federationTiles(run) {
  const {last, live} = run, kept = run.depths['updates.rejected']?.ready;
  at('tiles').replaceChildren(
    last ? versionTile(last) : tile('version', '–'), metricTile(run),
    tile(last?.virtual ? 'virtual time' : 'time', span(last?.elapsed_s)),
    tile('updates counted', count(last?.counted)),
    tile('workers', count(live?.workers), live ? several(live.slots, 'slot') : ''),
    tile('rejected, kept', count(kept), '', kept ? 'warn' : ''));
}

function federation(run) {
  const {last, live} = run;
  at('about').textContent = last ? [last.name, last.strategy, last.task, ...last.clients ? [several(last.clients, 'client')] : [],
    `run ${last.run_id}`].join(' · ') : '';
  federationTiles(run);
  at('totals').textContent = live ? `aggregator on ${last.host} · phase: ${live.phase}` : '';
  at('meters').replaceChildren(...live ? inHand(live) : []);
  const drawings = curves(run, last?.virtual);
  arrangeCharts(drawings.slice(0, 2), drawings.slice(2));
  table(at('workers'), [
    ['worker', row => row[0]], ['last heartbeat', row => ago(row[2]), true], ['slots', row => count(row[1]), true],
    ['trains on', row => row[3] || '–'],
  ], live?.present ?? [], live ? 'No worker is connected.' : 'Only a leading aggregator knows the workers.', live ? live.workers - live.present.length : 0);
}

// ---- curves

const clockOf = virtual => virtual ? 'of virtual time' : 'into the run';
// In a simulation without [devices], all versions have the time 0.
const isTimeless = ({virtual, curves}) => virtual && curves.every(({points}) => points.every(point => !point[TIME]));
const along = clock => ({place: at('along').value === 'version' ? VERSION : TIME, clock});

// The reader's choice of the axis counts wherever there is a time.
let wantedAxis = 'time';

function chooseAxis(run) {
  const lacksTime = (run.virtual && !run.elapsed_s) || state.others.some(isTimeless);
  at('along').disabled = Boolean(lacksTime);
  if (at('along') !== document.activeElement) at('along').value = lacksTime ? 'version' : wantedAxis;
}

function arrangeCharts(lead, others) {
  arrange(at('lead'), lead, Math.max(400, at('main').clientWidth / 2.5), 320);
  arrange(at('charts'), others, 290, 190);
}

function curves(run, virtual) {
  const others = state.others.filter(one => one.label !== run.label);
  const owners = others.length ? [run, ...others] : [{label: '', curves: run.curves}];
  const mixed = others.some(one => one.virtual !== Boolean(virtual));
  const axis = along(mixed ? 'of real or virtual time' : clockOf(virtual));
  // Test examples are usually measured only at the end, and one point is no curve.
  const shown = run.curves.filter(({points}, index) => index === 0 || points.length > 1);
  return shown.map(({name}) => metricChart(name, titleOf(name), owners, axis));
}

function runCharts(run) {
  const [first = blank('evaluation', run.why_no_curve), ...others] = curves(run, run.virtual);
  const title = `${run.clients ? 'clients' : 'sites'} at work`;
  const timeline = timelineChart(run.timeline, run.live, title, along(clockOf(run.virtual)));
  arrangeCharts([first, timeline], [...others, stalenessChart(run.staleness)]);
}

function comparer() {
  const labels = state.runs.map(one => one.label).filter(label => label !== state.run.label);
  at('compare').hidden = !labels.length;
  const list = at('compared');
  if (list.dataset.labels === JSON.stringify(labels)) return;
  list.dataset.labels = JSON.stringify(labels);
  list.replaceChildren(...labels.map(label => {
    const entry = element('label', label), box = document.createElement('input');
    Object.assign(box, {type: 'checkbox', value: label, checked: compared.has(label)});
    entry.prepend(box);
    return entry;
  }));
}

// ---- sites

const heldOut = name => `held-out ${name.replaceAll('_', ' ')}`;

function sites(run) {
  at('sites-section').hidden = !run.sites.length;
  const shared = [...new Set(run.sites.flatMap(site => site.curves.map(curve => curve.name)))].slice(0, 4);
  const newest = (site, name) => site.curves.find(curve => curve.name === name)?.shown[VALUE];
  table(at('sites'), [
    ['site', row => row.name], ['last seen', row => ago(row.seen_at), true],
    ['from', row => row.version === null ? '–' : count(row.version), true], ['counted', row => count(row.counted), true],
    ['failed', row => count(row.failed), true], ['rejected', row => count(row.rejected), true],
    ...shared.map(name => [heldOut(name), site => metric(name, newest(site, name)), true]),
  ], run.sites, '', run.sites_more);
  // The order of the rows changes, but a site should keep its colour.
  const owners = run.sites.map(({name, curves}) => ({label: name, curves}))
    .sort((one, other) => one.label.localeCompare(other.label));
  const axis = along(clockOf(run.virtual));
  arrange(at('site-charts'), shared.map(name => metricChart(name, heldOut(name), owners, axis)), 290, 190);
}

function siteHealth(rows) {
  at('site-health-section').hidden = !rows.length;
  table(at('site-health'), [
    ['site', row => row.name], ['trains on', row => count(row.rows), true], ['changed', row => ago(row.changed_at), true],
    ['bad rows', row => row.is_unreadable ? 'unreadable' : count(row.bad_rows), true],
    ['unknown categories', row => count(row.unknown_categories), true],
    ['uses version', row => row.keeps_earlier_model ? 'earlier run' : count(row.version_in_use), true],
  ], rows, '');
}

function machines({columns, rows, caption, warnings}) {
  table(at('machines'), columns.map(([name, number], i) => [name, row => row[i], number]), rows, '');
  at('machines').append(element('p', caption, 'none'), ...warnings.map(text => element('p', text, 'notice warn')));
}

// The list of runs names the others.
const MOST_UNREADABLE = 3;

// Returns [kind, text, command] of all that the reader must know first.
function notices(run) {
  if (isLost) {
    const since = state ? `It shows the state of ${new Date(1000 * (state.now + ahead)).toLocaleTimeString()}. ` : '';
    return [['bad', `This page has lost its own server, fluffle watch, or the way to it. ${since
    }The run is not affected, and the page goes on when the server is back.`]];
  }
  const unreadable = state.unreadable.filter(([label]) => !chosen || label === chosen).slice(0, MOST_UNREADABLE)
    .map(([label, why]) => ['bad', `The run ${label} cannot be ${label === run?.label ? 'updated' : 'shown'}: ${why}`]);
  if (!run && unreadable.length) return unreadable;
  if (!run) return [['calm', chosen ? `There is no run ${chosen} now. It appears here as soon as it can be read.`
    : `There is no run yet in ${state.folders.join(', ')}. A run appears here when it starts.`]];
  const end = run.detail && run.status !== 'finished' ? [[KINDS[run.status] ?? 'warn', run.detail]] : [];
  return [...end, ...run.notices, ...unreadable];
}

function tell(all) {
  // Unchanged notices stay, so that a reader can copy a command.
  if (at('notices').dataset.said === JSON.stringify(all)) return;
  at('notices').dataset.said = JSON.stringify(all);
  at('notices').replaceChildren(...all.map(([kind, text, command]) => {
    const made = element('p', text, `notice ${kind}`);
    if (command) made.append(element('code', command));
    return made;
  }));
}

function head(run) {
  const status = isLost ? 'no connection' : run?.status ?? '';
  const far = status === 'running' ? `${Math.max(0, run.version)}${run.of_minutes ? '' : ofVersions(run.of_versions, '/')}` : status;
  at('name').textContent = run?.label ?? 'Fluffle';
  document.title = [far, run?.label ?? 'Fluffle'].filter(Boolean).join(' · ');
  at('status').textContent = status;
  at('status').className = `badge ${KINDS[status] ?? 'warn'}`;
  at('health').hidden = !run || isLost;
  if (run) health(run);
  tell(notices(run));
}

function show() {
  // What was true only at the server's last moment is left out.
  const run = state?.run && isLost ? {...state.run, status: '', live: null, depths: {}} : state?.run;
  head(run);
  at('main').hidden = at('about').hidden = !run;
  at('main').classList.toggle('outdated', isLost);
  if (state) chooser();
  if (!run) return;
  comparer();
  chooseAxis(run);
  const whole = run.kind !== 'federation';
  at('recent-section').hidden = !whole;
  at('workers-section').hidden = whole && (run.virtual || !run.clients);
  at('machines-section').hidden = !run.machines;
  if (run.machines) machines(run.machines);
  at('rejected-section').hidden = !whole || !(run.rejected.length || run.failed.length);
  queues(run.live?.virtual ? {} : run.live?.depths ?? run.depths ?? {});
  turns(run.live);
  const pooled = run.live && !run.live.virtual && run.live.in_flight !== null;
  at('connected').textContent = pooled ? `· ${count(whole ? run.live.pooled_workers : run.live.workers)} connected` : '';
  siteHealth(run.live?.health ?? []);
  if (!whole) {
    at('sites-section').hidden = true;
    return federation(run);
  }
  at('about').textContent = [...run.name === run.label ? [] : [run.name], run.strategy, run.task, run.mode === 'cohort' ? 'cohorts'
    : run.concurrency === null ? 'asynchronous' : `${count(run.concurrency)} in flight`,
    run.clients ? `${count(run.clients)} clients` : `${count(run.sites.length + run.sites_more)} sites`,
    ...run.trained_on.length ? [`trained on ${run.trained_on.join(', ')}`] : [],
    ...run.status === 'finished' && run.detail ? [run.detail] : []].join(' · ');
  tiles(run);
  meters(run);
  totals(run);
  runCharts(run);
  table(at('recent'), [
    ['client', row => row.client], ['worker', row => row.worker],
    ['trained', row => span(row.train_s), true], ['examples', row => count(row.examples), true],
    ['from', row => count(row.base), true], ['into', row => count(row.version), true],
    ['stale', row => count(row.staleness), true],
  ], run.recent, 'No update has been recorded yet.');
  // A snapshot names only some of many workers.
  const unnamed = run.live?.workers > run.live?.present.length ? '–' : 'gone';
  table(at('workers'), [
    ['worker', row => row.name],
    ...pooled ? [['is', row => row.slots === null ? unnamed : `connected, ${several(row.slots, 'slot')}`]] : [],
    ['last heartbeat', row => ago(row.seen_at), true], ['updates', row => count(row.updates), true], ['mean training', row => span(row.train_s), true],
    ['trains on', row => row.trained_on || '–'],
  ], run.workers, 'No worker has sent an update yet.', run.workers_more);
  sites(run);
  table(at('rejected'), [
    ['reason', row => row[0]], ['times', row => row[1], true],
  ], [...run.rejected.map(([why, times]) => [`${why}: ${run.meanings[why] ?? 'rejected'}`, count(times)]),
      ...run.failed.map(([client, worker, why, when]) => [`client ${client} failed on ${worker}: ${why}`, ago(when)])],
  '', run.rejected_more);
}

function chooser() {
  const list = at('runs');
  const texts = new Map([['', 'the newest'], ...chosen ? [[chosen, chosen]] : []]);
  for (const one of state.runs) texts.set(one.label, !one.status ? one.label : `${one.label} · ${one.status === 'running'
    ? `${Math.max(0, one.version)}${ofVersions(one.of_versions, ' of ')}` : one.status}`);
  for (const [label] of state.unreadable) texts.set(label, `${label} · unreadable`);
  at('chooser').hidden = texts.size < 3 && Boolean(state.run || !state.runs.length);
  // Entries keep their places, because the list may be open.
  for (const option of [...list.options]) if (!texts.has(option.value)) option.remove();
  for (const [label, text] of texts) {
    const option = [...list.options].find(one => one.value === label) ?? list.appendChild(new Option('', label));
    if (option.text !== text) option.text = text;
  }
  if (list.value !== chosen) list.value = chosen;
}

// ---- the stream

// The server sends an event every few seconds. A frozen server or tunnel only falls silent.
const PATIENCE_MS = 12_000, AGAIN_MS = 2000;

function later(action, delay) {
  clearTimeout(watchdog);
  watchdog = setTimeout(action, delay);
}

function lose() {
  isLost = true;
  show();
  later(listen, AGAIN_MS);
}

function listen() {
  events?.close();
  const wanted = [...chosen ? [['run', chosen]] : [], ...[...compared].map(label => ['with', label])];
  events = new EventSource(`events?${new URLSearchParams(wanted)}`);
  // The first look at many long runs takes its time.
  later(lose, 5 * PATIENCE_MS);
  events.onmessage = event => {
    state = JSON.parse(event.data);
    ahead = Date.now() / 1000 - state.now;
    isLost = false;
    later(lose, PATIENCE_MS);
    show();
  };
  events.onerror = () => { events.close(); lose(); };
}

at('runs').addEventListener('change', event => {
  chosen = event.target.value;
  history.replaceState(null, '', `#${encodeURIComponent(chosen)}`);
  listen();
});
at('along').addEventListener('change', ({target}) => { wantedAxis = target.value; show(); });
at('compared').addEventListener('change', ({target}) => {
  if (target.checked) compared.add(target.value); else compared.delete(target.value);
  listen();
});
addEventListener('hashchange', () => { choose(); listen(); });
addEventListener('resize', () => { if (state) show(); });
choose();
listen();
