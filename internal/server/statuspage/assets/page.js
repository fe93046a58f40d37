// The status page polls /v1/status and renders the report. It answers three questions in order: do the members
// have the same data, how are the clients, and what should the operator do? The evidence follows.

import { drawDiagram } from './diagram.js';
import { byId, element, setChildren, setText } from './dom.js';
import {
  capitalize, formatAge, formatBytes, formatCount, formatUptime, memberName, memberTone, plural, secondsBetween,
} from './format.js';
import { drawPlot } from './plot.js';

const reportSchema = 'parallax.report/v1';
const pollIntervalMs = 2000;
const requestTimeoutMs = 5000;

// Limit the list of differences, so that it does not push the member table out of view. The
// divergence log has the full list.
const maxKeyRows = 10;
const maxRowsPerOtherKind = 3;

// A look is a tone, which is a CSS class that selects colors, and a symbol that says the same without color.
// verdictLooks is keyed by the state of the page, and safetyLooks by the clients' safety.
const verdictLooks = {
  consistent: ['good', '✓'],
  divergent: ['error', '≠'],
  confirming: ['neutral', '↻'],
  disconnected: ['warning', '!'],
  loading: ['neutral', ''],
};
const safetyLooks = {
  protected: ['good', '✓'],
  monitored: ['good', '✓'],
  moved: ['warning', '!'],
  at_risk: ['error', '!'],
  not_served: ['error', '!'],
  no_clients: ['neutral', ''],
};
const uncertainLook = ['warning', '?'];

// keyKinds lists the kinds of difference that concern exactly one key. Only these kinds count toward the number of
// differing keys.
const keyKinds = ['missing_key', 'extra_key', 'changed_key'];

// memberNames falls back to the ID for a member that the report does not list.
const memberNames = (report, ids) =>
  ids.map((id) => memberName(report.members.find((m) => m.id === id) ?? { id })).join(', ');

// renderVerdict sets the first banner and the tab's title. The title includes alerts, because even a consistent
// cluster may have raised an alarm or be refusing clients.
function renderVerdict(state, headline, { summary = '', context = '', alerts = [] } = {}) {
  const [tone, symbol] = verdictLooks[state] ?? uncertainLook;
  document.body.dataset.state = state;
  document.title = [`${symbol} ${headline}`, ...alerts, byId('host').textContent, byId('cluster').textContent,
    'Parallax'].filter(Boolean).join(' · ');
  byId('verdict').className = tone;
  setText('headline', `${symbol} ${headline}`);
  setText('summary', summary);
  setText('context', context);
}

function renderNotices({ warnings, inconclusive_reasons: reasons }) {
  const item = (notice, label) => element('li', { 'data-id': notice.code }, label, notice.message);
  setChildren(byId('notices'),
    [...warnings.map((n) => item(n, element('b', {}, 'Warning: '))), ...reasons.map((n) => item(n))]);
  byId('notices-section').hidden = warnings.length + reasons.length === 0;
}

// renderClients sets the second banner, the settings and the diagram. An observer's report has no clients.
function renderClients(report) {
  const { clients, settings } = report.monitoring;
  const [tone, symbol] = safetyLooks[clients?.safety ?? 'no_clients'] ?? uncertainLook;
  byId('safety').className = tone;
  setText('clients-headline', clients ? `${symbol} Clients: ${clients.headline}` : 'Observing only');
  setText('clients-summary', clients?.summary);
  renderDetails('clients', [...settings, ...clients?.details ?? []]);
  setChildren(byId('diagram'), [drawDiagram(report)]);
}

// copyLabels holds, by command, the label that a Copy button shows for a few seconds after a click.
const copyLabels = new Map();

function renderSteps({ next_steps: steps = [], last_incident: lastIncident, monitoring: { clients } }) {
  setChildren(byId('steps'), steps.map(({ text, command }) => element('li', { 'data-id': command ?? text },
    element('p', {}, text),
    command && element('div', { class: 'command' }, element('code', {}, command),
      element('button', { 'aria-live': 'polite' }, copyLabels.get(command) ?? 'Copy')))));
  byId('steps-section').hidden = steps.length === 0;

  // Don't claim that no action is needed after a resolved incident. Its history may still ask the
  // operator to do something, such as restart a client. Nor claim it while the clients' safety is in doubt.
  byId('no-action').hidden = steps.length > 0 || Boolean(lastIncident) || clients?.safety === 'degraded';
}

// copyCommand copies the command next to a clicked button. It uses the selection, because navigator.clipboard does
// not exist behind a reverse proxy without TLS.
function copyCommand({ target }) {
  if (!target.matches('button')) return;
  getSelection().selectAllChildren(target.previousSibling);
  target.textContent = document.execCommand('copy') ? 'Copied' : 'Failed';

  const command = target.closest('li').dataset.id;
  copyLabels.set(command, target.textContent);
  setTimeout(() => copyLabels.delete(command), pollIntervalMs); // the next refresh restores the label
}

// renderDetails fills a description list.
function renderDetails(id, lines) {
  setChildren(byId(id), lines.map(({ label, text }) => element('div', { 'data-id': label },
    element('dt', {}, label), element('dd', {}, text))));
}

// differenceRow returns a list item that expands to show what each group of members stores.
function differenceRow(report, difference) {
  const { kind, key, item_label: item, problem_label: problem } = difference;
  const summary = element('summary', {}, element('span', {},
    element('span', {}, key ? element('code', {}, item) : item),
    element('span', { class: 'error' }, memberNames(report, difference.divergent_ids) || 'no majority'),
    element('span', {}, problem)));
  const groups = difference.groups.map((group) => element('p', { class: 'note' },
    element('b', {}, memberNames(report, group.member_ids)), `: ${group.description}`));

  // Identify a key's row by the key alone, so that the row stays expanded if its kind changes.
  const id = keyKinds.includes(kind) ? `key ${key}` : `${kind} ${difference.subject}`;
  return element('li', { 'data-id': id }, element('details', {}, summary, ...groups));
}

// selectKeys returns the keys to list, in their original order. Each set of divergent members gets a row in turn, so
// that many old keys of one member do not hide the keys that caused a tie.
function selectKeys(keys) {
  const counts = {};
  const turns = keys.map(({ divergent_ids: ids }) => (counts[ids] = (counts[ids] ?? 0) + 1));
  const selected = [...keys.keys()].sort((a, b) => turns[a] - turns[b]).slice(0, maxKeyRows);
  return keys.filter((_, i) => selected.includes(i));
}

function renderDifferences(report) {
  const { differences, difference_counts: counts } = report;
  const numKeys = keyKinds.reduce((sum, kind) => sum + (counts[kind] ?? 0), 0);
  const keyCount = `${counts.more_keys ? 'More than ' : ''}${plural(numKeys, 'key differs', 'keys differ')}`;
  setText('key-count', numKeys > 0 ? keyCount : 'Differences');

  const keys = selectKeys(differences.filter((d) => keyKinds.includes(d.kind)));
  const otherKinds = new Set(differences.map((d) => d.kind).filter((kind) => !keyKinds.includes(kind)));
  const others = [...otherKinds]
    .flatMap((kind) => differences.filter((d) => d.kind === kind).slice(0, maxRowsPerOtherKind));
  setChildren(byId('differences'), [...keys, ...others].map((d) => differenceRow(report, d)));
  setText('omitted', keys.length < numKeys ? `This list shows ${keys.length} of the keys.` : '');
  setText('log-command', report.monitoring.log_command);
  byId('differences-section').hidden = differences.length === 0;
}

// wideCell returns a table cell that a phone does not show.
const wideCell = (text) => element('td', { class: 'wide-only' }, text || '–');

function renderMembers({ cluster, members, monitoring }) {
  const isProxy = monitoring.mode === 'proxy';
  setChildren(byId('members'), members.map((member) => element('tr', { 'data-id': member.id },
    element('th', { scope: 'row' }, memberName(member), ' ', element('small', {}, member.role)),
    element('td', { class: memberTone(member) }, member.status_label),
    isProxy && wideCell(formatCount(member.client_connections ?? 0)),
    isProxy && wideCell(member.probe_seconds && `${Math.ceil(1000 * member.probe_seconds)} ms`),
    element('td', {}, String(member.revision ?? '–')),
    wideCell(member.database_bytes && formatBytes(member.database_bytes)),
    wideCell(member.version),
    wideCell(member.endpoint))));

  setText('cluster-id', cluster.id && `Cluster ID ${cluster.id}`);
  byId('connections-heading').hidden = !isProxy;
  byId('probe-heading').hidden = !isProxy;
  byId('members-section').hidden = members.length === 0;
}

function clientRow(client, reportTime) {
  const { address, common_name: name, user_agent: agent, protocol, standing, last_request_at: lastRequestAt } = client;
  const counts = ['protected', 'unprotected', 'withheld'].filter((outcome) => client[outcome] > 0)
    .map((outcome) => `${formatCount(client[outcome])}\u00a0${outcome}`);
  const tone = standing === 'protected' || standing === 'idle' ? '' : 'warning';
  return element('tr', { 'data-id': JSON.stringify([address, name, agent, protocol]) },
    element('th', { scope: 'row' }, name || address,
      element('small', {}, [name && address, protocol, agent].filter(Boolean).join(', '))),
    wideCell(client.members.join(', ')),
    wideCell(formatCount(client.connections)),
    wideCell(lastRequestAt && formatAge(secondsBetween(lastRequestAt, reportTime))),
    element('td', { class: tone }, standing, element('small', {}, counts.join(', '))));
}

// renderClientTable lists the clients. The report of an observer, or of an older proxy, has no table.
function renderClientTable({ time, monitoring }) {
  const { table = [], unlisted = 0 } = monitoring.clients ?? {};
  setChildren(byId('client-rows'), table.map((client) => clientRow(client, time)));
  setText('unlisted', unlisted > 0 && (table.length > 0
    ? `The table omits ${plural(unlisted, 'client')}. Clients that need attention come first.`
    : `${plural(unlisted, 'client is', 'clients are')} hidden from this user. Run "parallax status" with sudo.`));
  byId('client-table').hidden = table.length === 0;
  byId('client-table-section').hidden = table.length + unlisted === 0;
}

// renderInstance identifies the instance, because through an SSH tunnel every URL says 127.0.0.1.
function renderInstance({ time, monitoring: { instance } }) {
  // Use the report's time, because the browser's clock may differ from the host's.
  const seconds = secondsBetween(instance.started_at, time);
  setText('host', instance.host);
  setText('process', `up ${formatUptime(seconds)} · ${instance.version}`);
}

// render updates the whole page from a report. See docs/reference/report.md for the format.
function render(report) {
  const { cluster, monitoring, warnings } = report;
  setText('cluster', cluster.name || (cluster.id && `Cluster ID ${cluster.id}`));
  renderInstance(report);
  renderNotices(report);
  renderClients(report);
  renderSteps(report);

  const incident = report.incident ?? report.last_incident;
  setText('incident', incident && `${report.incident ? 'Incident' : 'Last incident'} ${incident.id}`);
  renderDetails('history', incident?.details ?? []);
  byId('incident-section').hidden = !incident;
  renderDifferences(report);
  renderMembers(report);
  setChildren(byId('plot'), [drawPlot(report)]);
  renderDetails('activity', monitoring.activity);
  renderClientTable(report);
  byId('report').hidden = false;

  // Capitalize the summary, unless it starts with a name, whose case must not change.
  const startsWithName = ['etcd', ...report.members.map(memberName)].some((name) => report.summary.startsWith(name));
  const state = report.incident?.confirming ? 'confirming' : report.status;
  renderVerdict(state, capitalize(monitoring.headline), {
    summary: `${startsWithName ? report.summary : capitalize(report.summary)}.`,
    alerts: [
      monitoring.clients && `Clients: ${monitoring.clients.headline}`,
      warnings.length > 0 && plural(warnings.length, 'warning'),
    ],
  });
}

// fetchStatus returns the current report. It throws if the request fails or times out, or if the
// report has an unknown schema.
async function fetchStatus() {
  // The path is relative, so that the page works behind a reverse proxy that adds a prefix.
  const response = await fetch('v1/status',
    { signal: AbortSignal.timeout(requestTimeoutMs), cache: 'no-store', redirect: 'error' });
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);

  // Revisions are 64-bit integers, and JavaScript rounds numbers above 2^53, which could make two
  // different revisions look equal. Keep their source text if the browser provides it.
  const report = JSON.parse(await response.text(),
    (name, value, context) => (name === 'revision' ? context?.source ?? value : value));
  if (report?.schema !== reportSchema) throw new Error('unknown report format; reload the page');
  return report;
}

// poll refreshes the page until signal is aborted. Aborting does not cancel a request in flight, so
// its result has to be discarded.
async function poll(signal) {
  while (!signal.aborted) {
    try {
      const report = await fetchStatus();
      if (!signal.aborted) render(report);
    } catch (error) {
      if (signal.aborted) return;

      setText('process', '');
      renderVerdict('disconnected', 'Cannot reach Parallax', {
        summary: 'The state of the cluster is unknown. Check that Parallax is running. This page keeps trying.',
        context: `Last error: ${error.name === 'TimeoutError' ? 'no response in time' : error.message}`,
      });
    }
    await new Promise((resolve) => { setTimeout(resolve, pollIntervalMs); });
  }
}

let polling; // the AbortController of the current poll loop

// restartPolling clears the verdict, and polls only if the tab is visible. Browsers suspend the
// timers of hidden tabs, so the title of a hidden tab could otherwise go on showing an outdated
// "Consistent".
function restartPolling() {
  polling?.abort();
  polling = new AbortController();
  renderVerdict('loading', 'Loading…');
  if (!document.hidden) poll(polling.signal);
}

byId('steps').addEventListener('click', copyCommand);
document.addEventListener('visibilitychange', restartPolling);
restartPolling();
