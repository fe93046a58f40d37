// Puts the contents of a report into words. This module does not use the DOM,
// so that tests can also run it in Node.js.

export const formatCount = (n) => Number(n).toLocaleString('en');

export const plural = (n, noun) => `${formatCount(n)} ${noun}${n === 1 ? '' : 's'}`;

export function formatDuration(seconds) {
  const s = Math.max(0, Math.floor(seconds));
  if (s < 120) return plural(s, 'second');
  if (s < 2 * 3600) return plural(Math.floor(s / 60), 'minute');
  if (s < 2 * 86400) return plural(Math.floor(s / 3600), 'hour');
  return plural(Math.floor(s / 86400), 'day');
}

// sentence turns a report's summary into a sentence. The first word is not
// capitalized if it is the name or ID of a member.
export function sentence({ summary, members }) {
  const startsWithMember = members.some((member) => summary.startsWith(`${memberName(member)} `));
  return `${startsWithMember ? summary : summary.charAt(0).toUpperCase() + summary.slice(1)}.`;
}

export const memberName = (member) => member.name || member.id;

// joinNames lists the names of the members with the given IDs, as in "a, b and c".
export function joinNames(report, ids) {
  const names = ids.map((id) => memberName(report.members.find((member) => member.id === id) ?? { id }));
  return names.length < 2 ? names.join('') : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`;
}

export const countKeys = (counts) => (
  counts.missing_keys + counts.extra_keys + counts.changed_keys + counts.key_revision_mismatches);

// describeCounts lists the nonzero counts as phrases, such as "1 missing key".
export function describeCounts(counts) {
  return [
    [counts.missing_keys, 'missing key'],
    [counts.extra_keys, 'extra key'],
    [counts.changed_keys, 'key', ' with different content'],
    [counts.key_revision_mismatches, 'key', ' with different revision numbers'],
    [counts.lease_mismatches, 'mismatched lease'],
    [counts.member_list_mismatches, 'member list difference'],
  ].filter(([n]) => n > 0)
    .map(([n, noun, suffix = '']) => `${counts.is_lower_bound ? 'at least ' : ''}${plural(n, noun)}${suffix}`);
}

// objectName returns the kind and name of the Kubernetes object that is stored
// under key, such as "pod default/web". For other keys it returns "key KEY".
function objectName(key) {
  const parts = key.startsWith('/registry/') ? key.slice('/registry/'.length).split('/') : [];
  // Drop the extra level above services and endpoints, and the API group.
  if (parts[0] === 'services' && parts.length === 4) parts.splice(0, 2, parts[1] === 'specs' ? 'services' : parts[1]);
  if (parts[0]?.includes('.')) parts.shift();
  if (parts.length < 2 || parts.length > 3 || parts.includes('')) return `key ${key}`;

  const [pluralKind, ...name] = parts;
  const kind = pluralKind.replace(/ies$/, 'y').replace(/(ss|x)es$/, '$1').replace(/([^s])s$/, '$1');
  return `${kind === 'minion' ? 'node' : kind} ${name.join('/')}`;
}

// describeSubject names what differs, such as "node worker-7".
export function describeSubject(difference) {
  switch (difference.type) {
    case 'revision_offset': return 'the store revision';
    case 'lease_mismatch': return `etcd lease ${difference.subject}`;
    case 'member_list_mismatch': return `the member list entry for ${difference.subject}`;
    default: return difference.key ? objectName(difference.key) : difference.subject ?? difference.type;
  }
}

const problemPhrases = {
  missing_key: 'is missing on',
  extra_key: 'exists only on',
  changed_key: 'has different content on',
  key_revision_mismatch: 'has different revision numbers on',
};

// describeProblem returns the rest of a sentence that starts with the subject
// of the difference, such as "is missing on m3".
export function describeProblem(report, difference) {
  const members = joinNames(report, difference.member_ids) || 'some members';
  return `${problemPhrases[difference.type] ?? 'differs on'} ${members}`;
}

const ranks = { missing_key: 0, changed_key: 1, extra_key: 2, key_revision_mismatch: 4 };
const defaultRank = 3;

// byImportance sorts missing keys first, as summaries do. Keys that differ only
// in their revision numbers come last, because one lost write causes many.
export function byImportance(differences) {
  const rank = (difference) => ranks[difference.type] ?? defaultRank;
  return [...differences].sort((a, b) => rank(a) - rank(b));
}

const idsWithStatus = (report, status) => report.members.filter((m) => m.status === status).map((m) => m.id);

export const hasDifferences = (report) => report.differences.length > 0 ||
  describeCounts(report.difference_counts).length > 0;

export const hasMajority = (report) => idsWithStatus(report, 'divergent').length > 0 ||
  idsWithStatus(report, 'conflicting').length === 0;

// moveClientsAdvice returns the advice to move clients off the divergent members,
// in the words of "parallax status". It is empty unless the other members form a
// majority.
export function moveClientsAdvice({ members, monitoring }) {
  const divergent = members.filter((m) => m.status === 'divergent');
  const voters = members.filter((m) => m.role !== 'learner');
  const remaining = voters.filter((m) => m.status !== 'divergent');
  const hasConflict = members.some((m) => m.status === 'conflicting');
  if (divergent.length === 0 || hasConflict || 2 * remaining.length <= voters.length) return '';

  const names = divergent.map((m) => (m.endpoint ? `${memberName(m)} (${m.endpoint})` : memberName(m)));
  return `Move clients off ${names.join(' and ')} now. ` +
    'Writes that only a divergent member accepts are lost when it is replaced.' +
    (monitoring.mode === 'proxy' ? ' The Parallax proxy can move only the clients that connect through it.' : '');
}

// describeOffset describes a member's confirmed revision offset.
export const describeOffset = (offset) =>
  `${formatCount(Math.abs(offset))} ${offset < 0 ? 'lower' : 'higher'} than the majority (not replication lag)`;

// headline states the result of a report in a few words. For a divergent
// cluster, it names the most important difference.
export function headline(report) {
  if (report.status === 'consistent') return 'The cluster is consistent';

  if (report.status === 'divergent') {
    const [first] = byImportance(report.differences);
    if (first) return `Data inconsistency: ${describeSubject(first)} ${describeProblem(report, first)}`;
    const divergent = joinNames(report, idsWithStatus(report, 'divergent'));
    if (divergent) return `Data inconsistency on ${divergent}`;
    return hasDifferences(report) ? 'Data inconsistency between members' : 'Verifying that the incident is over';
  }

  const unreachable = idsWithStatus(report, 'unreachable');
  if (unreachable.length === 0) return 'Consistency has not been verified';
  const verb = unreachable.length === 1 ? 'is' : 'are';
  return `Consistency cannot be verified: ${joinNames(report, unreachable)} ${verb} unreachable`;
}
