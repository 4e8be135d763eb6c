// The charts of the live page, as SVG. They use the helpers of page.js.
// A chart is a function that takes its width and height in pixels, so its text has the same size everywhere.
'use strict';

const SVG = 'http://www.w3.org/2000/svg';
const LEFT = 46, BOTTOM = 36, TOP = 8, RIGHT = 10;
// The space between two cards, and inside a card: see page.css.
const GAP = 12, PADDING = 16;
// Curves differ in colour first, and then in their dashes: see page.css.
const COLOURS = 6, DASHES = 4;
// The place of each value in a point.
const VERSION = 0, TIME = 1, VALUE = 2;
// From this staleness on, an update has the colour of slow clients.
const VERY_STALE = 5;

// The chart under the pointer, and the pointer's x. It outlives the chart, which each event draws anew.
let pointer = null;

// Draws the charts into this element, in rows of equal length. least: the smallest width of a card.
function arrange(place, charts, least, height) {
  const whole = at('main').clientWidth, fitting = Math.max(1, Math.floor(whole / least));
  const columns = Math.ceil(charts.length / Math.ceil(charts.length / fitting)) || 1;
  const width = Math.max(160, (whole + GAP) / columns - GAP - 2 * PADDING);
  place.style.gridTemplateColumns = `repeat(${columns}, 1fr)`;
  place.replaceChildren(...charts.map(draw => draw(width, height)));
}

function drawn(tag, attributes, text = '') {
  const made = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.textContent = text;
  return made;
}

function figure(title, note, width, height) {
  const made = element('figure', '', 'card'), caption = element('figcaption');
  caption.append(element('b', title), element('span', note));
  const svg = drawn('svg', {viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': title});
  made.append(caption, svg);
  return [made, svg];
}

const blank = (title, note) => width => figure(title, note, width, 40)[0];

// ---- axes

const scale = (low, high, from, to) => value => from + (value - low) / (high - low || 1) * (to - from);

// Returns multiples of 1, 2 or 5 times a power of ten, from at most low to at least high.
function roundTicks(low, high, steps, leastStep = 0) {
  const rough = Math.max((high - low) / steps, leastStep) || 1, power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].find(factor => factor * power >= rough * .999) * power;
  const first = Math.floor(low / step + 1e-9), last = Math.ceil(high / step - 1e-9);
  return Array.from({length: last - first + 1}, (_, index) => Number(((first + index) * step).toPrecision(12)));
}

// Draws a line for each tick, and returns the y of a value.
function valueAxis(svg, ticks, text, width, height) {
  const y = scale(ticks[0], ticks.at(-1), height - BOTTOM, TOP);
  for (const tick of ticks) svg.append(
    drawn('line', {class: 'grid', x1: LEFT, x2: width - RIGHT, y1: y(tick), y2: y(tick)}),
    drawn('text', {class: 'tick', x: LEFT - 7, y: y(tick) + 4, 'text-anchor': 'end'}, text(tick)));
  return y;
}

function labelsBelow(svg, labels, title, width, height) {
  for (const [x, text] of labels)
    svg.append(drawn('text', {class: 'tick', x, y: height - BOTTOM + 16, 'text-anchor': 'middle'}, text));
  svg.append(drawn('text', {x: (LEFT + width - RIGHT) / 2, y: height - 3, 'text-anchor': 'middle'}, title));
}

const UNITS = [['days', 86400], ['hours', 3600], ['minutes', 60], ['seconds', 1]];

// Draws the axis of time or versions, and returns the x of a value. along: {place, clock}.
function runAxis(svg, first, last, {place, clock}, width, height, left = LEFT) {
  const [unit, size] = UNITS.find(([, seconds]) => place === TIME && last - first >= 3 * seconds) ?? UNITS.at(-1);
  const x = scale(first, last, left, width - RIGHT);
  const ticks = roundTicks(first / size, last / size, (width - left) / 55, place === VERSION ? 1 : 0);
  const labels = ticks.map(tick => [x(tick * size), tickText(tick)]);
  const inside = labels.filter(([where]) => where > left - 4 && where < width - RIGHT + 4);
  labelsBelow(svg, inside, place === TIME ? `${unit} ${clock}` : 'version', width, height);
  return x;
}

function tickText(tick) {
  const size = Math.abs(tick);
  if (size && (size < 1e-4 || size >= 1e9)) return tick.toExponential();
  return tick.toLocaleString('en', {maximumSignificantDigits: 10, notation: size >= 1e5 ? 'compact' : 'standard'});
}

// ---- curves

const look = index => `colour-${index % COLOURS} dash-${Math.floor(index / COLOURS) % DASHES}`;
const finite = points => points.filter(point => point[VALUE] !== null);

// owners: [{label, curves}], such as runs or sites. Each has a curve in the chart of this metric.
const metricChart = (name, title, owners, along) => (width, height) => {
  const series = owners.map(({label, curves}, index) =>
    ({label, index, points: [], ...curves.find(curve => curve.name === name)}));
  const all = series.flatMap(({points, shown}) => shown ? [...points, shown] : points), seen = finite(all);
  if (!seen.length) return blank(title, 'not finite')(width);
  const [made, svg] = figure(title, '', width, height);
  const range = (points, place) => [Math.min, Math.max].map(end => end(...points.map(point => point[place])));
  const [low, high] = range(seen, VALUE), [first, last] = range(all, along.place);
  // A flat curve gets some room, so that its axis does not show rounding errors.
  const room = high - low > Math.abs(high) / 1000 ? 0 : Math.abs(high) / 100 || 1;
  const ticks = roundTicks(low >= 0 ? Math.max(0, low - room) : low - room, high + room, height / 45);
  const text = isShare(name) ? tick => `${tickText(tick * 100)}%` : tickText;
  const y = valueAxis(svg, ticks, text, width, height);
  const xOf = runAxis(svg, first < last / 10 ? 0 : first, last, along, width, height);
  const x = point => xOf(point[along.place]);
  for (const {points, index} of series)
    svg.append(drawn('path', {class: `curve ${look(index)}`, d: pathOf(points, x, y)}));
  showValues(name, title, made, series, x, y);
  return made;
};

// A value that is not finite leaves a gap.
function pathOf(points, x, y) {
  let path = '', pen = 'M';
  for (const point of points) {
    if (point[VALUE] !== null) path += `${pen}${x(point).toFixed(1)} ${y(point[VALUE]).toFixed(1)}`;
    pen = point[VALUE] === null ? 'M' : 'L';
  }
  return path;
}

// Marks the point of each curve that is nearest to the pointer, or else the one that stands for its run.
function showValues(name, title, made, series, x, y) {
  const svg = made.querySelector('svg'), note = made.querySelector('figcaption span');
  const marks = drawn('g', {}), legend = element('ul', '', 'legend');
  svg.append(marks);
  if (series.length > 1 || series[0].label) made.append(legend);

  function mark() {
    const nearer = (best, point) => Math.abs(x(point) - pointer.x) <= Math.abs(x(best) - pointer.x) ? point : best;
    const pointOf = ({points, shown}) => pointer?.title === title ? points.reduce(nearer) : shown ?? points.at(-1);
    const marked = series.filter(one => one.points.length).map(one => ({...one, point: pointOf(one)}));
    const text = ({point}) => `${metric(name, point[VALUE])} in version ${count(point[VERSION])}`;
    marks.replaceChildren(...marked.map(({point, index}) => point[VALUE] === null ? cross(x(point), TOP) :
      drawn('circle', {class: `dot ${look(index)}`, cx: x(point), cy: y(point[VALUE]), r: 4.5})));
    note.textContent = legend.parentNode ? '' : text(marked[0]);
    legend.replaceChildren(...marked.map(one =>
      legendEntry(drawn('path', {class: `curve ${look(one.index)}`, d: 'M0 5H24'}), 24, one.label, text(one))));
  }

  svg.addEventListener('pointermove', event => {
    pointer = {title, x: event.clientX - svg.getBoundingClientRect().left};
    mark();
  });
  svg.addEventListener('pointerleave', () => { pointer = null; mark(); });
  mark();
}

function legendEntry(shape, width, label, text = '') {
  const entry = element('li'), sample = drawn('svg', {viewBox: `0 0 ${width} 10`, 'aria-hidden': true});
  sample.append(shape);
  entry.append(sample, element('b', label), element('span', text));
  return entry;
}

// ---- staleness and the clients' timeline

const staleLook = stale => stale === 0 ? 'fresh' : stale < VERY_STALE ? 'stale' : 'very-stale';

// bars: the number of updates by staleness. The last of twenty bars includes all larger values.
const stalenessChart = bars => (width, height) => {
  if (!bars.some(Boolean)) return blank('updates by staleness', 'no updates yet')(width);
  const [made, svg] = figure('updates by staleness', '', width, height);
  const y = valueAxis(svg, roundTicks(0, Math.max(...bars), height / 45, 1), tickText, width, height);
  const places = Math.max(bars.length, 6), step = (width - LEFT - RIGHT) / places;
  bars.forEach((updates, stale) => svg.append(drawn('rect', {
    class: staleLook(stale), x: LEFT + (stale + .1) * step, width: .8 * step, y: y(updates), height: y(0) - y(updates), rx: 2})));
  const ticks = roundTicks(0, places - 1, width / 40, 1).filter(tick => tick < Math.min(places, 18));
  const labels = [...ticks, ...places === 20 ? [19] : []]
    .map(tick => [LEFT + (tick + .5) * step, tick === 19 ? '19+' : String(tick)]);
  labelsBelow(svg, labels, 'versions made meanwhile', width, height);
  return made;
};

const bar = (kind, from, to, y, thick) =>
  drawn('rect', {class: `bar ${kind}`, x: from, width: Math.max(3, to - from), y: y - thick / 2, height: thick, rx: 2.5});

function cross(x, y) {
  const made = drawn('g', {class: 'lost'});
  made.append(drawn('circle', {cx: x, cy: y, r: 6}), drawn('path', {d: `M${x - 3} ${y - 3}l6 6m0 -6l-6 6`}));
  return made;
}

function explained(shape, text) {
  shape.append(drawn('title', {}, text));
  return shape;
}

// Chinese letters and the like are twice as wide.
const lettersOf = text => [...text].reduce((sum, letter) => sum + (letter > '\u2e7f' ? 2 : 1), 0);

// As short_labels in short_names.py: a name loses its middle, and those that look alike get their ids.
function shortNames(clients, most) {
  const shortened = (name, room) => {
    const letters = [...name], half = Math.floor((room - 1) / 2 * letters.length / lettersOf(name));
    return lettersOf(name) <= room ? name : `${letters.slice(0, half).join('')}…${letters.slice(-half).join('')}`;
  };
  const short = clients.map(({name}) => shortened(name, most));
  return clients.map(({id, name}, row) => short.indexOf(short[row]) === short.lastIndexOf(short[row]) ? short[row]
    : `${shortened(name, most - 4)} (${shortened(id, 6)})`);
}

// A row for each client. A bar goes from the version that the client got to the version that counted its update.
// live: the leader's snapshot, if it describes the present.
const timelineChart = ({versions, clients, clients_more}, live, title, along) => (width, height) => {
  if (!clients.length) return blank(title, 'no updates yet')(width);
  height -= 24;  // for the key
  const which = clients_more ? `${clients.length} of ${count(clients.length + clients_more)}, ` : '';
  const [made, svg] = figure(title, `${which}versions ${count(versions[0][VERSION])} to ${count(versions.at(-1)[VERSION])}`, width, height);
  const names = shortNames(clients, Math.floor(width / 22));
  const left = 12 + 6.8 * Math.max(...names.map(lettersOf));
  const [first, last] = [versions[0], versions.at(-1)].map(one => one[along.place]);
  // The open buffer gets the room of an average version, or the time that it has taken so far.
  const present = live && along.place === TIME ? live.elapsed_s : 0, open = live?.turns ?? [];
  const end = Math.max(present, last + ((last - first) / (versions.length - 1) || 1));
  const xOf = runAxis(svg, first, end, along, width, height, left);
  const madeAt = new Map(versions.map(one => [one[VERSION], one[along.place]]));
  const x = version => xOf(madeAt.get(version) ?? (version < versions[0][VERSION] ? first : end));
  for (const [version] of versions)
    svg.append(drawn('line', {class: 'grid', x1: x(version), x2: x(version), y1: 0, y2: height - BOTTOM}));
  const step = (height - BOTTOM) / clients.length, thick = Math.min(18, step * .75);
  clients.forEach(({id, name, updates, lost}, row) => {
    const y = (row + .5) * step;
    svg.append(explained(drawn('text', {x: left - 8, y: y + 4, 'text-anchor': 'end'}, names[row]), name));
    for (const [, version] of open.filter(([client]) => client === id))
      svg.append(explained(bar('open', x(version), xOf(end), y, thick), `${name}: in flight since version ${version}`));
    for (const [base, version, stale, took] of updates.toReversed()) {
      const from = x(base), to = x(version);
      const answered = took === null || along.place !== TIME ? to : Math.min(to, from + xOf(took) - xOf(0));
      if (answered < to) svg.append(bar('waits', answered, to, y, 2));
      svg.append(explained(bar(staleLook(stale), from, answered, y, thick), `${name}: from version ${base} into version ${version}`));
    }
    for (const [version, how] of lost)
      svg.append(explained(cross((x(version) + x(version + 1)) / 2, y), `${name}: ${how} after version ${version}`));
  });
  made.append(timelineKey(svg));
  return made;
};

function timelineKey(svg) {
  const key = element('ul', '', 'legend key');
  const rare = [['open', 'in flight', 8], ['waits', 'waits', 2]].filter(([kind]) => svg.querySelector(`.${kind}`));
  const kinds = [['fresh', 'staleness 0'], ['stale', `1 to ${VERY_STALE - 1}`], ['very-stale', `${VERY_STALE} or more`], ...rare];
  key.append(...kinds.map(([kind, label, thick = 10]) => legendEntry(bar(kind, 0, 14, 5, thick), 14, label)),
    legendEntry(cross(7, 5), 14, 'dropout or failure'));
  return key;
}
