// Renders the parts of a status report other than the banner and the list of
// differences.
import { describeCounts, describeOffset, formatCount, hasMajority, memberName, moveClientsAdvice } from './describe.js';
import { byId, element, formatAge, formatTime, runbookLink, runbookURL, setChildren, setText } from './dom.js';

// urgentTitles holds a title for each notice that affects the whole cluster even
// if its members are consistent, and is therefore shown above the banner.
const urgentTitles = new Map([
  ['alarm_active', 'Alarm'],
  ['no_quorum', 'No quorum'],
  ['durability_violated', 'Writes lost'],
]);

// runbookTopics maps the code of a notice to the runbook's advice for it.
const runbookTopics = new Map([
  ['alarm_active', 'alarm'],
  ['no_majority', 'no-majority'],
  ['log_not_durable', 'log'],
  ['durability_violated', 'rollback'],
  ['linearizable_read_violated', 'stale-read'],
  ['watch_order_violated', 'watch-order'],
  ['watch_completeness_violated', 'missed-event'],
]);

const allNotices = (report) => [...report.inconclusive_reasons, ...report.warnings];

// urgentTitle returns the title of the first urgent notice, if there is one.
export const urgentTitle = (report) => allNotices(report).map((n) => urgentTitles.get(n.code)).find(Boolean);

export function renderStatus(report) {
  const { id, name } = report.cluster;
  setText(byId('cluster'), name && id ? `Cluster ${name} (${id})` : (name || id) && `Cluster ${name || id}`);
  renderNotices(report);
  renderNextStep(report);
  renderTimeline(report);
  setChildren(byId('members'), report.members.map((member) => memberRow(member, report.time)));
  byId('members-section').hidden = report.members.length === 0;
  renderMonitoring(report);
}

function noticeItem(notice) {
  const title = urgentTitles.get(notice.code);
  const topic = runbookTopics.get(notice.code);
  return element('li', {},
    title && element('strong', {}, `${title}: `), `${notice.message} `,
    topic && runbookLink(topic, 'Open the runbook'));
}

function renderNotices(report) {
  const isUrgent = (notice) => urgentTitles.has(notice.code);
  setChildren(byId('urgent'), allNotices(report).filter(isUrgent).map(noticeItem));

  for (const [id, notices] of [['reasons', report.inconclusive_reasons], ['warnings', report.warnings]]) {
    const items = notices.filter((notice) => !isUrgent(notice)).map(noticeItem);
    setChildren(byId(id), items);
    byId(`${id}-section`).hidden = items.length === 0;
  }
}

function renderNextStep(report) {
  const isDivergent = report.status === 'divergent';
  byId('next-section').hidden = !isDivergent && !report.next_command;
  const advice = moveClientsAdvice(report);
  setText(byId('next-clients'), advice);
  byId('next-clients').hidden = !advice;
  byId('next-warning').hidden = !isDivergent;
  byId('next-step').hidden = !report.next_command;
  setText(byId('next-command'), report.next_command ?? '');

  let topic = 'unverified';
  if (isDivergent) topic = hasMajority(report) ? 'divergent' : 'no-majority';
  byId('next-runbook').href = runbookURL(topic);
  setText(byId('next-runbook-command'), `parallax runbook ${topic}`);
}

function renderTimeline({ incident, time: now }) {
  const entries = incident?.timeline ?? [];
  byId('timeline-section').hidden = entries.length === 0;
  setChildren(byId('timeline'), entries.map((entry) => element('li', {},
    element('time', { datetime: entry.time }, formatTime(entry.time, now)), element('span', {}, entry.message))));
}

// memberStatuses holds the label and the CSS class for each status of a member.
const memberStatuses = {
  ok: ['OK'],
  divergent: ['Divergent', 'differs'],
  conflicting: ['Differs (no majority)', 'differs'],
  unreachable: ['Unreachable', 'attention'],
  unverified: ['Not verified', 'attention'],
};

function memberRow(member, now) {
  const [label, statusClass] = memberStatuses[member.status] ?? [member.status, 'attention'];
  const counts = member.difference_counts ? describeCounts(member.difference_counts) : [];
  // Revisions are sampled at different times, so only a confirmed offset is
  // highlighted.
  const offset = member.revision_offset;
  const optionalCell = (text) => element('td', { class: 'optional' }, text);

  return element('tr', {},
    element('th', { scope: 'row' }, memberName(member), element('small', { class: 'optional' }, member.id)),
    element('td', {}, member.role ?? '–'),
    element('td', { class: offset && 'differs' }, String(member.revision ?? '–'),
      offset && element('small', {}, describeOffset(offset))),
    element('td', { class: statusClass }, label, ...counts.map((text) => element('small', {}, text))),
    optionalCell(member.last_verified_at ? formatAge(member.last_verified_at, now) : '–'),
    optionalCell(member.version ?? '–'),
    optionalCell(member.endpoint ?? '–'));
}

function describeLastScan(scan, now) {
  if (!scan) return 'Periodic full scans are disabled.';

  const since = scan.verified_since;
  const percent = Math.floor(100 * scan.progress);
  if (!since && scan.in_progress) return `The first full scan is ${percent}% complete.`;
  if (!since) return 'No full scan has covered all keys yet.';

  const lastScan = `Last full scan: ${formatTime(since, now)} (${formatAge(since, now)}).`;
  return scan.in_progress ? `${lastScan} A new scan is ${percent}% complete.` : lastScan;
}

function renderMonitoring({ monitoring, time: now }) {
  const { full_scan: scan, traffic } = monitoring;
  setText(byId('last-scan'), describeLastScan(scan, now));
  setText(byId('recent-writes'), monitoring.recent_writes?.message ?? '');

  setChildren(byId('coverage'), monitoring.coverage.map((line) => element('li', {}, line)));

  byId('traffic-section').hidden = monitoring.mode !== 'proxy';
  setChildren(byId('traffic'), [
    ['Requests relayed to etcd', traffic.relayed],
    ['Samples taken for comparison', traffic.sampled],
    ['Comparisons completed', traffic.compared],
    ['Samples dropped without a comparison', traffic.dropped],
  ].map(([label, n]) => element('div', {}, element('dt', {}, label), element('dd', {}, formatCount(n)))));

  setText(byId('log-location'), monitoring.divergence_log ?? '');
}
