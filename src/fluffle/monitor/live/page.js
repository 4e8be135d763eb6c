// The live page. Names come from clients, so they are only inserted as text (textContent), not as markup.
'use strict';

const at = id => document.getElementById(id);
let state = null, ahead = 0, events = null, chosen = '';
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
function metric(name, value) {
  if (value === null || value === undefined) return '–';
  if (isShare(name)) return `${(value * 100).toFixed(2)}%`;
  const rounded = Number(value.toPrecision(4)), size = Math.abs(rounded);
  return size && (size < 1e-4 || size >= 1e4) ? rounded.toExponential().replace(/(?<=e.)(\d)$/, '0$1') : String(rounded);
}

const titleOf = name => `${name.startsWith('validation_') ? '' : 'test '}${name.replaceAll('_', ' ')}`;
const several = (times, word) => `${count(times)} ${word}${times === 1 ? '' : 's'}`;

function bytes(value) {
  for (const [unit, size] of [['GB', 1e9], ['MB', 1e6], ['kB', 1e3]])
    if (value >= size) return `${short(value / size)} ${unit}`;
  return `${value} B`;
}

const now = () => Date.now() / 1000 - ahead;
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

function meter(name, value, most, text, kind = '') {
  const made = element('div', '', kind), line = element('p', name);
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
    for (const [, text, number] of columns) line.append(element('td', text(row), number ? 'number' : 'name'));
  }
  place.replaceChildren(made);
  if (more) place.append(element('p', `and ${count(more)} more`, 'none'));
}

// ---- a run

const KINDS = {finished: 'good', running: 'calm', aborted: 'bad', failed: 'bad'};

function silence(run) {
  const heard = age(run.changed_at), usual = run.pace_s ?? 10;
  return run.status === 'running' && heard > Math.max(30, 10 * usual);
}

// The aggregator writes a heartbeat every second.
const HEARD_S = 10;
const beats = run => run.live && age(run.live.at) <= HEARD_S;

// Returns a text about the aggregator, and its colour.
function aggregator(run) {
  if (run.live && !run.live.ended) {
    if (!beats(run)) return [`aggregator silent for ${span(age(run.live.at))}: it has ended, or hangs`, 'warn'];
    return run.live.broker ? ['aggregator without a broker', 'warn'] : ['aggregator at work', ''];
  }
  if (run.kind === 'federation')
    return run.depths.updates ? [run.depths.updates.consumers ? 'aggregator connected' : 'no aggregator', ''] : null;
  const last = `last record ${ago(run.changed_at)}`;
  return silence(run) ? [`${last}: is the aggregator running?`, 'warn'] : [last, ''];
}

const STATES = {there: '', away: 'warn', refused: 'bad', connecting: 'calm'};
const broker = ({state, version}) => [`RabbitMQ ${state === 'there' ? version : state}`, STATES[state]];

function health(run) {
  const parts = [aggregator(run), run.epoch > 1 && [`started ${run.epoch} times`, ''], run.broker && broker(run.broker)];
  at('health').replaceChildren(...parts.filter(Boolean)
    .map(([text, kind], index) => element('span', `${index ? ' · ' : ''}${text}`, kind)));
  at('main').classList.toggle('silent', Boolean(run.live) && !beats(run));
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
function metricTile(curves) {
  if (!curves.length) return tile('evaluation', '–', 'none yet');
  const {name, points} = curves.find(curve => curve.name === curves[0].name.replace(/^validation_/, '')) ?? curves[0];
  const newest = points.at(-1);
  const made = tile(titleOf(name), newest[VALUE] === null ? 'not finite' : metric(name, newest[VALUE]),
    `in version ${count(newest[VERSION])}`, newest[VALUE] === null ? 'bad' : '');
  made.title = titleOf(name);  // a long name is cut
  return made;
}

function tiles(run) {
  const rejected = run.rejected.reduce((sum, [, times]) => sum + times, run.rejected_more);
  const leftovers = new Map(run.rejected).get('unknown_run') ?? 0;
  const late = new Map(run.rejected).get('late') ?? 0;
  const goes = run.status === 'running' && (run.live ? beats(run) : !silence(run));
  const pace = run.pace_s === null || run.virtual ? '' : `${span(run.pace_s)} a version`;
  at('tiles').replaceChildren(
    versionTile(run), metricTile(run.curves),
    tile(run.virtual ? 'virtual time' : 'time', span(goes && run.live ? run.live.elapsed_s : run.elapsed_s),
      goes && run.left_s ? `about ${span(Math.ceil(run.left_s))} left` : pace),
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
      : `${count(live.filled)} of ${count(live.goal)}${what}${more}`, 'hand'));
  for (const [name, text] of live.transfers) made.push(meter(name, Number(/(\d+) %/.exec(text)?.[1] ?? 0), 100, text, 'hand'));
  if (live.in_flight === null) return made;
  const waits = live.depths.assignments?.ready ?? 0;
  made.push(meter('clients in flight', live.in_flight, live.concurrency,
    `${count(live.in_flight)} of ${count(live.concurrency)}${waits ? `, ${count(waits)} waiting for a worker` : ''}`, 'hand'));
  return made;
}

function turns(live, fresh) {
  at('turns-section').hidden = !live?.turns.length;
  if (!live) return;
  const since = live.virtual || !fresh ? 0 : age(live.at);
  table(at('turns'), [
    ['client', row => row[0]], ['for', row => span(row[2] + since), true],
    ['since version', row => count(row[1]), true], ['trained by', row => row[3] || '–'],
  ], live.turns, '', (live.in_flight ?? 0) - live.turns.length);
}

const QUEUES = {
  'assignments': 'turns waiting for a worker', 'updates': 'updates waiting for the aggregator',
  'events': 'notices of workers that joined or left', 'updates.rejected': 'rejected messages, kept for inspection',
  'latest-model': 'models for workers that join late',
};

function queues(depths, seenNow) {
  const rows = Object.keys(QUEUES).filter(name => depths[name]);
  at('queues-section').hidden = !rows.length;
  at('queues-section').classList.toggle('hand', !seenNow);
  table(at('queues'), [
    ['queue', name => `${name}: ${QUEUES[name]}`],
    ['waiting', name => count(depths[name].ready), true],
    ['subscribers', name => count(depths[name].consumers), true],
  ], rows, '');
}

// ---- a federation, as its broker shows it

function federationTiles({live, depths, curves}) {
  const kept = depths['updates.rejected']?.ready;
  at('tiles').replaceChildren(
    live ? versionTile(live) : tile('version', '–'), metricTile(curves),
    tile(live?.virtual ? 'virtual time' : 'time', span(live?.elapsed_s)),
    tile('updates counted', count(live?.counted)),
    tile('workers', count(live?.workers), live ? several(live.slots, 'slot') : ''),
    tile('rejected, kept', count(kept), '', kept ? 'warn' : ''));
}

function federation(run) {
  const {live} = run;
  at('about').textContent = live ? [live.name, live.strategy, live.task, `${count(live.clients)} clients`,
    `run ${live.run_id}`].join(' · ') : 'only its queues are visible';
  federationTiles(run);
  at('totals').textContent = live ? `aggregator on ${live.host} · phase: ${live.phase}` : '';
  at('meters').replaceChildren(...live && !live.ended ? inHand(live) : []);
  turns(live?.ended ? null : live, beats(run));
  const drawings = curves(run, live?.virtual);
  arrangeCharts(drawings.slice(0, 2), drawings.slice(2));
  table(at('workers'), [
    ['worker', row => row[0]], ['last heartbeat', row => ago(row[2]), true], ['slots', row => count(row[1]), true],
    ['trains on', row => row[3] || '–'],
  ], live?.present ?? [], 'No worker has joined yet.', live ? live.workers - live.present.length : 0);
}

// ---- curves

const clockOf = virtual => virtual ? 'of virtual time' : 'into the run';
const along = clock => ({place: at('along').value === 'version' ? VERSION : TIME, clock});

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
  const [first = blank('evaluation', 'nothing evaluated yet'), ...others] = curves(run, run.virtual);
  const title = `${run.clients ? 'clients' : 'sites'} at work`;
  const timeline = timelineChart(run.timeline, run.live?.turns ?? [], title, along(clockOf(run.virtual)));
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
  const newest = (site, name) => site.curves.find(curve => curve.name === name)?.points.at(-1)[VALUE];
  table(at('sites'), [
    ['site', row => row.name], ['last seen', row => ago(row.seen_at), true],
    ['from', row => row.version === null ? '–' : count(row.version), true], ['counted', row => count(row.counted), true],
    ['failed', row => count(row.failed), true], ['rejected', row => count(row.rejected), true],
    ...shared.map(name => [heldOut(name), site => metric(name, newest(site, name)), true]),
  ], run.sites, '', run.sites_more);
  for (const {name, far} of run.sites) if (far) at('sites').append(element('p', `${name}: ${far}`, 'warn'));
  // The order of the rows changes, but a site should keep its colour.
  const owners = run.sites.map(({name, curves}) => ({label: name, curves}))
    .sort((one, other) => one.label.localeCompare(other.label));
  const axis = along(clockOf(run.virtual));
  arrange(at('site-charts'), shared.map(name => metricChart(name, heldOut(name), owners, axis)), 290, 190);
}

function machines({columns, rows, caption, warnings}) {
  table(at('machines'), columns.map(([name, number], i) => [name, row => row[i], number]), rows, '');
  at('machines').append(element('p', caption, 'none'), ...warnings.map(text => element('p', text, 'notice warn')));
}

function show() {
  const run = state.run;
  at('main').hidden = at('about').hidden = at('health').hidden = !run;
  at('nothing').hidden = Boolean(run);
  chooser();
  if (!run) return;
  comparer();
  const whole = run.kind !== 'federation';
  at('recent-section').hidden = !whole;
  at('machines-section').hidden = !run.machines;
  if (run.machines) machines(run.machines);
  at('rejected-section').hidden = !whole || !(run.rejected.length || run.failed.length);
  at('name').textContent = run.label;
  document.title = !whole && !run.live ? run.label : `${run.status === 'running' ? `${Math.max(0, run.version)}${run.of_minutes ? '' : ofVersions(run.of_versions, '/')}` : run.status} · ${run.label}`;
  // A killed aggregator cannot record that it no longer runs.
  const status = run.status === 'running' && run.live && !beats(run) ? 'silent' : run.status;
  at('status').textContent = status;
  at('status').className = `badge ${KINDS[status] ?? 'warn'}`;
  const said = [run.live?.waits, run.broker?.why, ...run.broker?.unseen ?? []].filter(Boolean);
  at('trouble').hidden = !said.length;
  at('trouble').textContent = said.join('; ');
  queues(run.depths ?? run.live?.depths ?? {}, Boolean(run.depths));
  health(run);
  at('detail').hidden = !run.detail || run.status === 'finished';
  at('detail').className = `notice ${KINDS[run.status] ?? 'warn'}`;
  at('detail').textContent = run.detail ?? '';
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
  turns(run.live, beats(run));
  runCharts(run);
  table(at('recent'), [
    ['client', row => row.client], ['worker', row => row.worker],
    ['trained', row => span(row.train_s), true], ['examples', row => count(row.examples), true],
    ['from', row => count(row.base), true], ['into', row => count(row.version), true],
    ['stale', row => count(row.staleness), true],
  ], run.recent, 'No update has been recorded yet.');
  table(at('workers'), [
    ['worker', row => row.name], ['last heartbeat', row => ago(row.seen_at), true],
    ['slots', row => count(row.slots), true], ['updates', row => count(row.updates), true], ['mean training', row => span(row.train_s), true],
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
  at('chooser').hidden = state.runs.length < 2;
  const list = at('runs');
  if (list === document.activeElement) return;  // it may be open
  list.replaceChildren(...state.runs.map(one => {
    const made = element('option', !one.status ? one.label : `${one.label} · ${one.status === 'running'
      ? `${Math.max(0, one.version)}${ofVersions(one.of_versions, ' of ')}` : one.status}`);
    made.value = one.label;
    made.selected = state.run !== null && one.label === state.run.label;
    return made;
  }));
}

// ---- the stream

function listen() {
  events?.close();
  const wanted = [...chosen ? [['run', chosen]] : [], ...[...compared].map(label => ['with', label])];
  events = new EventSource(`events?${new URLSearchParams(wanted)}`);
  events.onmessage = event => {
    state = JSON.parse(event.data);
    ahead = Date.now() / 1000 - state.now;
    at('link').textContent = '';
    at('link').className = '';
    show();
  };
  events.onerror = () => {
    at('link').textContent = 'no connection to fluffle watch; trying again';
    at('link').className = 'lost';
    if (events.readyState === EventSource.CLOSED) setTimeout(listen, 2000);
  };
}

at('runs').addEventListener('change', event => {
  chosen = event.target.value;
  history.replaceState(null, '', `#${encodeURIComponent(chosen)}`);
  event.target.blur();
  listen();
});
at('along').addEventListener('change', show);
at('compared').addEventListener('change', ({target}) => {
  if (target.checked) compared.add(target.value); else compared.delete(target.value);
  listen();
});
addEventListener('hashchange', () => { choose(); listen(); });
addEventListener('resize', () => { if (state) show(); });
setInterval(() => { if (state?.run) health(state.run); }, 1000);
choose();
listen();
