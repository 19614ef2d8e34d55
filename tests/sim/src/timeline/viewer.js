// Draws a recorded run. Times are simulated microseconds. A frame draws at most one mark of each category for each
// pixel of a row, however long the run is.
'use strict';

const GUTTER = 104;
const AXIS_HEIGHT = 26;
const ROW_HEIGHT = 20;
const MESSAGES_DRAWN_MAX = 300;
const MESSAGES_LABELED_MAX = 40;
const LISTED_MAX = 150;
const OVERVIEW_BUCKETS = 300;
const SPAN_MIN = 100;
const LABEL_HEIGHT = 12;
// Where labels would overlap, the one whose category comes first is drawn.
const LABEL_ORDER = ['failure', 'fault', 'leader', 'client', 'message', 'other'];
// A failure opens at the last burst of its region's events, which begins after a pause of this length.
const BURST = { pause: 10_000, eventsMin: 6, eventsMax: 30 };
// A failure that names neither an operation nor a region opens with this much of its past.
const FAILURE_SPAN = 4_000_000;

const element = (id) => document.getElementById(id);
const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
const seconds = (time, digits = 6) => `${(time / 1e6).toFixed(digits)} s`;
const isMachine = (lane) => /^(store|scheduler) \d+$/.test(lane);
const laneName = (lane) => (lane === '!' ? 'faults' : lane.replace(/^[ct](\d+)$/, 'client $1'));

const run = JSON.parse(element('run').textContent);
const limit = Math.max(run.end * (run.failure ? 1.25 : 1.01), SPAN_MIN);
const events = run.events.map(decodeEvent).sort((a, b) => a.at - b.at);
const violating = events.filter((event) => event.isViolating);
const regions = [...new Set(events.map((event) => event.region))].filter(Boolean).sort((a, b) => a - b);
// Red and orange are left for failures and faults.
const regionColors = new Map(regions.map((id, index) => [id, `hsl(${70 + ((145 + index * 92) % 240)} 52% 40%)`]));
const chart = element('chart');
const view = { from: 0, span: limit, width: 1, focus: null };
const hiddenCategories = new Set();
const colors = {};
let selected = [];
let selectedWithoutMessages = [];
let activity = [];
let lanes = new Map();
let hitBoxes = [];
let labels = [];
let isFramePending = false;

function decodeEvent([at, duration, category, lane, receiver, text, region, startKey, endKey, keys, isViolating]) {
  const { strings } = run;
  return {
    at, region, isViolating,
    end: Math.min(at + (duration ?? 0), limit),
    hasDuration: duration !== null,
    category: run.categories[category],
    lane: strings[lane],
    receiver: strings[receiver],
    text: strings[text],
    startKey: strings[startKey],
    endKey: strings[endKey],
    keys: strings[keys],
  };
}

function describe(event) {
  const receiver = event.receiver && ` → ${event.receiver}`;
  const region = event.region ? ` · r${event.region}` : '';
  const keys = event.keys && ` · key ${event.keys.replaceAll('\n', ', ')}`;
  return `${seconds(event.at)} · ${laneName(event.lane)}${receiver}${region}\n${event.text}${keys}`;
}

// ---- Filters and layout ----

/** Converts a typed key to the form of region boundaries, which is memcomparable for transactions. */
function storedKey(text) {
  const key = text.replace(/\\x([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
  if (!run.hasEncodedKeys) return key;

  let encoded = '';
  for (let start = 0; start <= key.length; start += 8) {
    const group = key.slice(start, start + 8);
    encoded += group.padEnd(8, '\0') + String.fromCharCode(0xff - (8 - group.length));
  }
  return encoded;
}

function applyFilters() {
  const region = Number(element('region').value);
  const key = element('key').value;
  const stored = storedKey(key);
  const hasKey = (event) => {
    if (event.keys) return event.keys.split('\n').includes(key);
    if (!event.region) return event.text.includes(key);
    return event.startKey <= stored && (!event.endKey || stored < event.endKey);
  };

  selected = events.filter((event) => {
    if (hiddenCategories.has(event.category)) return false;
    if (event.category === 'fault' || event.isViolating) return true;
    return (!region || event.region === region) && (!key || hasKey(event));
  });
  selectedWithoutMessages = selected.filter((event) => !event.receiver);
  countActivity();
  layOut();
  requestFrame();
}

function countActivity() {
  activity = Array.from({ length: OVERVIEW_BUCKETS }, () => ({ client: 0, fault: 0 }));
  for (const { at, category } of selectedWithoutMessages) {
    const bucket = activity[Math.floor((at / limit) * OVERVIEW_BUCKETS)];
    if (category in bucket) bucket[category]++;
  }
}

/** Gives each lane its position, and a row for each region that has a replica in it. */
function layOut() {
  const found = new Map();
  for (const event of selected) {
    for (const name of [event.lane, event.receiver]) {
      if (name && !found.has(name)) found.set(name, { name, rows: new Map() });
    }
    const { rows } = found.get(event.lane);
    if (event.category === 'leader' && !rows.has(event.region)) rows.set(event.region, rows.size);
  }

  const rank = ({ name }) => [name === '!', isMachine(name), /^[ct]\d+$/.test(name), true].indexOf(true);
  const sorted = [...found.values()];
  sorted.sort((a, b) => rank(a) - rank(b) || a.name.localeCompare(b.name, 'en', { numeric: true }));

  // With few lanes, there is room for the labels of the messages between them.
  const padding = clamp(88 - 6 * sorted.length, 10, 64);
  const rowHeight = clamp(80 / Math.max(1, ...sorted.map((lane) => lane.rows.size)), 3, ROW_HEIGHT);
  let top = AXIS_HEIGHT;
  for (const lane of sorted) {
    const height = ROW_HEIGHT + (isMachine(lane.name) ? Math.max(1, lane.rows.size) * rowHeight + padding : 0);
    Object.assign(lane, { top, height, rowHeight });
    top += height;
  }
  lanes = found;
}

const xOf = (time) => GUTTER + ((time - view.from) / view.span) * view.width;

function yOf(laneId, region) {
  const { top, rows, rowHeight } = lanes.get(laneId);
  return top + (rows.has(region) ? ROW_HEIGHT + (rows.get(region) + 0.5) * rowHeight : ROW_HEIGHT / 2);
}

// ---- Drawing ----

function prepare(canvas, height) {
  canvas.style.height = `${height}px`;
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const context = canvas.getContext('2d');
  context.scale(devicePixelRatio, devicePixelRatio);
  context.font = '11px system-ui, sans-serif';
  context.textBaseline = 'middle';
  return context;
}

function box(context, color, x, y, width, height, opacity = 1) {
  context.fillStyle = color;
  context.globalAlpha = opacity;
  context.fillRect(x, y, width, height);
  context.globalAlpha = 1;
}

/** Returns as much of a text as fits into `width`, or nothing if that would be too little to understand. */
function fit(text, width) {
  const length = Math.floor(width / 6);
  if (text.length <= length) return text;
  return length < 10 ? '' : `${text.slice(0, length - 1)}…`;
}

function label(context, color, text, x, y, width) {
  context.fillStyle = color;
  context.fillText(fit(text, width), x, y, width);
}

/** Draws each collected label above all marks, at the first of its places where it overlaps no other label. */
function drawLabels(context) {
  const drawn = [];
  context.strokeStyle = colors.card;
  context.lineWidth = 3;
  context.lineJoin = 'round';

  labels.sort((a, b) => LABEL_ORDER.indexOf(a.category) - LABEL_ORDER.indexOf(b.category));
  for (const { color, text, places, room, isOnBar } of labels) {
    const width = Math.min(context.measureText(text).width, room);
    const isFree = ([x, y]) => x >= GUTTER && drawn.every((other) =>
      Math.abs(y - other.y) >= LABEL_HEIGHT || x > other.x + other.width + 4 || other.x > x + width + 4);
    const place = places.find(isFree);
    if (!place) continue;

    const [x, y] = place;
    drawn.push({ x, y, width });
    context.fillStyle = color;
    if (!isOnBar) context.strokeText(text, x, y, width);
    context.fillText(text, x, y, width);
  }
}

function drawGrid(context, height) {
  const roughStep = (view.span * 90) / view.width;
  const magnitude = 10 ** Math.floor(Math.log10(roughStep));
  const step = magnitude * [1, 2, 5, 10].find((factor) => factor * magnitude >= roughStep);
  const digits = clamp(6 - Math.floor(Math.log10(step)), 0, 6);
  for (let time = Math.ceil(view.from / step) * step; time < view.from + view.span; time += step) {
    box(context, colors.line, xOf(time), 6, 1, height, 0.6);
    label(context, colors.other, seconds(time, digits), xOf(time) + 4, AXIS_HEIGHT / 2, 86);
  }
  for (const { name, top, height: laneHeight } of lanes.values()) {
    box(context, colors.line, 0, top, GUTTER + view.width, 1);
    label(context, colors.text, laneName(name), 12, top + Math.min(laneHeight / 2, 1.5 * ROW_HEIGHT), GUTTER - 14);
  }
}

function drawDiamond(context, color, x, y, radius) {
  const path = new Path2D(`M${x - radius} ${y}L${x} ${y - radius}L${x + radius} ${y}L${x} ${y + radius}Z`);
  context.fillStyle = color;
  context.strokeStyle = colors.card;
  context.stroke(path);
  context.fill(path);
}

/** Draws an event other than a message. `room` is the distance to the next mark of its category in its row. */
function drawEvent(context, event, x, y, width, room) {
  const lane = lanes.get(event.lane);
  const color = event.isViolating ? colors.failure : colors[event.category];
  const category = event.isViolating ? 'failure' : event.category;
  const addLabel = (fullText, space, options) => {
    const text = fit(fullText, space - 8);
    if (text) labels.push({ category, color, text, places: [[x + 5, y]], room: space - 8, ...options });
  };
  const hasTallRows = lane.rowHeight >= LABEL_HEIGHT;
  let height = 14;

  if (event.category === 'leader') {
    const leads = event.text.startsWith('leads');
    const fullText = `r${event.region} ${event.text}`;
    const text = fit(fullText, width - 8) === fullText ? fullText : fullText.slice(fullText.indexOf('term'));
    height = leads ? lane.rowHeight - 1 : 1.5;
    box(context, regionColors.get(event.region), x, y - height / 2, Math.max(1, width - 1), height, leads ? 1 : 0.5);
    if (leads && hasTallRows) addLabel(text, width, { color: '#fff', isOnBar: true });
    else if (lane.rowHeight === ROW_HEIGHT) addLabel(text, width, { color: colors.other, places: [[x + 5, y - 7]] });
  } else if (event.category === 'fault' && event.hasDuration) {
    const shade = event.text === 'down' ? colors.other : color;
    box(context, shade, x, lane.top + 1, width, lane.height - 1, 0.13);
    addLabel(event.text, width, { color: shade, isOnBar: true });
  } else if (event.category === 'region') {
    drawDiamond(context, color, x, y, clamp(lane.rowHeight / 2, 3, 6));
  } else if (event.hasDuration) {
    box(context, color, x, y - 7, width, height, event.isViolating || width < 4 ? 0.9 : 0.25);
    if (event.isViolating && width < 120) addLabel(event.text, 240, { places: [[x + width + 4, y]] });
    else addLabel(event.text, width, { color: event.isViolating ? colors.card : colors.text, isOnBar: true });
  } else if (event.category === 'fault' || event.isViolating) {
    box(context, color, x, y - 7, 2, height);
    addLabel(event.text.replace(/^fault: /, ''), event.isViolating ? 240 : room);
  } else if (isMachine(event.lane) && !hasTallRows) {
    // Among many regions, such details would hide who leads.
    return;
  } else {
    // A client's attempts stay below the text of their operation.
    box(context, color, x, event.category === 'client' ? y + 4 : y - 2, 1.5, 4, 0.5);
    if (!isMachine(event.lane) && event.category === 'other') addLabel(event.text, room);
  }
  hitBoxes.push({ event, x, y, width, height });
}

function drawEvents(context, visible) {
  // Going backwards tells each mark where the next one in its row begins.
  const nextX = new Map();
  const marks = [];
  for (let index = visible.length - 1; index >= 0; index--) {
    const event = visible[index];
    const x = Math.max(GUTTER, xOf(event.at));
    const y = yOf(event.lane, event.category === 'fault' ? 0 : event.region);
    const width = Math.max(1.5, Math.min(xOf(event.end), GUTTER + view.width) - x);
    const row = Math.round(y) * 16 + run.categories.indexOf(event.category) * 2 + Number(event.hasDuration);
    const room = (nextX.get(row) ?? GUTTER + view.width + 2) - x;
    if (room < 2 && width < 3 && !event.isViolating) continue;
    nextX.set(row, x);
    marks.push([event, x, y, width, room]);
  }

  const layer = ([event]) => (event.isViolating ? run.categories.length : run.categories.indexOf(event.category));
  for (const mark of marks.sort((a, b) => layer(a) - layer(b))) drawEvent(context, ...mark);
}

/** Whether a message broke an invariant. The run ends before the network gives it a delay. */
const breaksInvariant = (event) => run.failure && event.hasDuration && event.at === run.end && event.end === run.end;

function messageColor(event) {
  if (breaksInvariant(event)) return colors.failure;
  if (!event.hasDuration) return colors.fault;
  return event.text.includes('Vote') ? colors.region : colors.message;
}

function drawMessage(context, event, isLabeled) {
  const x = xOf(event.at);
  const y = yOf(event.lane, event.region);
  const isLost = !event.hasDuration;
  // A message that does not arrive still needs a slope.
  const dx = Math.max(xOf(event.end) - x, isLost ? 16 : 0, breaksInvariant(event) ? 120 : 0);
  const dy = (yOf(event.receiver, event.region) - y) * (isLost ? 0.5 : 1);
  const length = Math.hypot(dx, dy);
  const color = messageColor(event);

  context.save();
  context.translate(x, y);
  context.rotate(Math.atan2(dy, dx));
  context.strokeStyle = color;
  context.globalAlpha = isLabeled ? 0.9 : 0.3;
  context.setLineDash(isLost ? [3, 3] : []);
  context.stroke(new Path2D(`M0 0H${length}m-6 -3l6 3l-6 3`));
  context.restore();

  // Next to a vertical arrow there are usually others, and a label could belong to any of them.
  if (isLabeled && dx >= 8) {
    const text = event.text.split(' ')[0].replace('Msg', '');
    const width = context.measureText(text).width;
    const places = [0.3, 0.7, 0.45, 0.85].map((part) => [x + dx * part - width / 2, y + dy * part]);
    labels.push({ category: 'message', color, text, places, room: Infinity });
  }
  for (const part of [0.25, 0.5, 0.75, 1]) {
    hitBoxes.push({ event, x: x + dx * part, y: y + dy * part, width: 1, height: 12 });
  }
}

function drawOverview() {
  const context = prepare(element('overview'), 40);
  const scale = view.width / limit;
  const step = view.width / OVERVIEW_BUCKETS;
  const highest = Math.max(1, ...activity.map((bucket) => bucket.client));
  for (const [index, { client, fault }] of activity.entries()) {
    box(context, colors.client, GUTTER + index * step, 40, step * 0.7, (-28 * client) / highest, 0.5);
    if (fault) box(context, colors.fault, GUTTER + index * step, 3, step * 0.7, 4);
  }
  box(context, colors.leader, GUTTER + view.from * scale, 0, Math.max(3, view.span * scale), 40, 0.2);
  if (run.failure) box(context, colors.failure, GUTTER + run.end * scale, 0, 2, 40);
  label(context, colors.other, 'whole run', 12, 20, GUTTER);
}

/** Lists the events around the focus, and all violating ones. */
function listEvents(visible, note) {
  const focus = view.focus ?? view.from;
  const after = visible.findIndex((event) => event.at >= focus);
  const center = after < 0 ? visible.length - 1 : after;
  const first = clamp(center - LISTED_MAX / 2, 0, Math.max(0, visible.length - LISTED_MAX));
  const listed = visible.filter((event, index) => event.isViolating || (index >= first && index < first + LISTED_MAX));
  const buttons = listed.map((event) => {
    const button = document.createElement('button');
    button.appendChild(document.createElement('span')).textContent = describe(event);
    button.title = event.text;
    button.className = event.isViolating ? 'violating' : event.category;
    button.style.borderLeftColor = colors[event.category];
    button.onclick = () => zoomTo(event);
    return button;
  });

  const list = element('events');
  list.replaceChildren(...buttons);
  list.scrollTop = (buttons[listed.indexOf(visible[center])]?.offsetTop ?? 0) - list.clientHeight / 2;
  element('status').textContent = `${listed.length} of ${visible.length.toLocaleString('en')} events in view. ${note}`;
}

/** Returns the first events that overlap the view. */
function inView(candidates, countMax) {
  const to = view.from + view.span;
  const found = [];
  for (const event of candidates) {
    if (event.at > to || found.length === countMax) break;
    if (event.end >= view.from) found.push(event);
  }
  return found;
}

function draw() {
  isFramePending = false;
  const style = getComputedStyle(document.body);
  for (const name of [...run.categories, 'failure', 'line', 'text', 'card']) {
    colors[name] = style.getPropertyValue(`--${name}`);
  }
  const height = [...lanes.values()].reduce((sum, lane) => sum + lane.height, AXIS_HEIGHT);
  const context = prepare(chart, height);
  view.width = Math.max(1, chart.clientWidth - GUTTER);
  hitBoxes = [];
  labels = [];

  const others = inView(selectedWithoutMessages, Infinity);
  const visible = inView(selected, others.length + MESSAGES_DRAWN_MAX + 1);
  const messageCount = visible.length - others.length;
  drawGrid(context, height);
  context.rect(GUTTER, 0, view.width, height);
  context.clip();
  drawEvents(context, others);

  if (messageCount <= MESSAGES_DRAWN_MAX) {
    for (const event of visible) {
      if (event.receiver) drawMessage(context, event, messageCount <= MESSAGES_LABELED_MAX);
    }
    listEvents(visible, '');
  } else {
    listEvents(others, 'Zoom in to see messages.');
  }
  if (run.failure) box(context, colors.failure, xOf(run.end), AXIS_HEIGHT, 2, height);
  drawLabels(context);
  drawOverview();
}

function requestFrame() {
  if (!isFramePending) requestAnimationFrame(draw);
  isFramePending = true;
}

// ---- Navigation ----

function show(from, span, focus = null) {
  view.span = clamp(span, SPAN_MIN, limit);
  view.from = clamp(from, 0, limit - view.span);
  view.focus = focus;
  requestFrame();
}

/** Zooms around a point, given as a fraction of the chart's width. */
function zoom(factor, anchor = 0.5) {
  const span = clamp(view.span * factor, SPAN_MIN, limit);
  show(view.from + (view.span - span) * anchor, span);
}

function zoomTo(event) {
  const span = Math.min(view.span, Math.max(view.span / 8, 20_000));
  show(event.at - span / 2, span, event.at);
}

/** Returns the time at which the last burst of the selected events began. */
function lastBurstStart() {
  const recent = selected.slice(-BURST.eventsMax);
  const beginsBurst = (event, index) => index > 0 && event.at - recent[index - 1].at > BURST.pause;
  return (recent.slice(0, -BURST.eventsMin + 1).findLast(beginsBurst) ?? recent[0])?.at ?? 0;
}

/** Returns the period with the operations that the failure names, or else with the last events before it. */
function failurePeriod() {
  // An operation that never got a response may have begun long before the others.
  const finished = violating.filter((event) => event.hasDuration);
  if (finished.length) return [finished[0].at, Math.max(...violating.map((event) => event.end))];
  if (violating.length) return [violating[0].at, run.end];
  return [element('region').value ? lastBurstStart() : Math.max(0, run.end - FAILURE_SPAN), run.end];
}

/** Selects the key or region that the failure names, and zooms in on it. */
function showFailure() {
  const keys = violating.flatMap((event) => event.keys.split('\n'));
  const namedKeys = [...new Set(keys)].filter((key) => run.failure.includes(`"${key}"`));
  element('key').value = namedKeys.length === 1 ? namedKeys[0] : '';
  element('region').value = !violating.length && regions.includes(run.failedRegion) ? run.failedRegion : '';
  applyFilters();

  const [from, to] = failurePeriod();
  const span = Math.max(to - from, 1000);
  show(from - span * 0.1, span * 1.4, violating.at(-1)?.at ?? run.end);
}

function eventAt({ offsetX, offsetY }) {
  const isHit = ({ x, y, width, height }) =>
    offsetX >= x - 4 && offsetX <= x + width + 4 && Math.abs(offsetY - y) <= height / 2 + 2;
  return hitBoxes.findLast(isHit)?.event;
}

function connectChart() {
  const tooltip = element('tooltip');
  const fraction = (pointer) => (pointer.offsetX - GUTTER) / view.width;
  let drag = null;

  chart.onpointerdown = (pointer) => {
    drag = { start: fraction(pointer), from: view.from };
    chart.setPointerCapture(pointer.pointerId);
  };
  chart.onlostpointercapture = () => { drag = null; };
  chart.onpointerleave = () => { tooltip.hidden = true; };
  chart.onpointermove = (pointer) => {
    if (drag) show(drag.from + (drag.start - fraction(pointer)) * view.span, view.span);
    const event = !drag && eventAt(pointer);
    tooltip.hidden = !event;
    if (!event) return;
    tooltip.textContent = describe(event);
    tooltip.style.left = `${clamp(pointer.clientX + 12, 0, innerWidth - 340)}px`;
    tooltip.style.top = `${Math.min(pointer.clientY + 16, innerHeight - tooltip.offsetHeight)}px`;
  };
  chart.onwheel = (wheel) => {
    // Over the names of the lanes, the wheel scrolls the page.
    if (wheel.offsetX < GUTTER) return;
    wheel.preventDefault();
    view.from += (wheel.deltaX / view.width) * view.span;
    zoom(Math.exp(wheel.deltaY / 300), fraction(wheel));
  };
  element('overview').onclick = (pointer) => {
    const span = Math.min(view.span, limit / 8);
    show(fraction(pointer) * limit - span / 2, span);
  };
  document.onkeydown = ({ key, target, ctrlKey, metaKey }) => {
    if (ctrlKey || metaKey || target.matches('#key, select')) return;
    if (key === '+' || key === '=') zoom(0.5);
    if (key === '-') zoom(2);
    if (key === 'ArrowLeft') show(view.from - view.span / 5, view.span);
    if (key === 'ArrowRight') show(view.from + view.span / 5, view.span);
  };
}

function connectControls() {
  for (const id of regions) element('region').add(new Option(`Region ${id}`, id));
  const keyLists = [...new Set(events.map((event) => event.keys))];
  const keys = [...new Set(keyLists.flatMap((list) => list.split('\n')))].filter(Boolean);
  element('keys').append(...keys.sort().slice(0, LISTED_MAX).map((key) => new Option(key)));

  for (const category of run.categories) {
    const checkbox = Object.assign(document.createElement('input'), { type: 'checkbox', checked: true });
    checkbox.style.accentColor = `var(--${category})`;
    checkbox.onchange = () => {
      if (checkbox.checked) hiddenCategories.delete(category);
      else hiddenCategories.add(category);
      applyFilters();
    };
    element('categories').appendChild(document.createElement('label')).append(checkbox, category);
  }

  element('region').onchange = applyFilters;
  element('key').oninput = applyFilters;
  element('zoom-in').onclick = () => zoom(0.5);
  element('zoom-out').onclick = () => zoom(2);
  element('whole-run').onclick = () => show(0, limit);
  element('to-failure').onclick = showFailure;
  addEventListener('resize', requestFrame);
  matchMedia('(prefers-color-scheme: dark)').addEventListener('change', requestFrame);
}

function start() {
  document.title = `${run.title} · Skerry simulator`;
  document.querySelector('h1').textContent = run.title;
  element('verdict').textContent = run.failure ? 'failed' : 'passed';
  element('verdict').className = element('verdict').textContent;
  element('failure').textContent = run.failure;
  element('failure').hidden = !run.failure;
  element('to-failure').hidden = !run.failure;

  const facts = [`${seconds(run.end, 3)} simulated`, `${events.length.toLocaleString('en')} events`];
  if (run.omittedMessages) {
    const first = events.find((event) => event.receiver)?.at ?? run.end;
    facts.push(`messages begin at ${seconds(first, 0)}; choose their period as in TRACE=from=10,to=20`);
  }
  element('summary').textContent = facts.join(' · ');

  connectChart();
  connectControls();
  if (run.failure) showFailure();
  else applyFilters();
}

start();
