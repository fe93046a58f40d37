// Renders the list of differences, with what each group of members stores.
import { byImportance, countKeys, describeProblem, describeSubject, formatCount, joinNames } from './describe.js';
import { byId, element, setChildren, setText } from './dom.js';

const maxRows = 20; // a longer list would push the other sections out of view

// renderDifferences lists the differences of a status report. The report lists
// only a few keys and may omit their groups, so they are complemented by keys,
// which holds differences from /v1/incident/keys.
export function renderDifferences(report, keys) {
  const detailedKeys = new Set(keys.map((difference) => difference.key));
  const all = byImportance([...keys, ...report.differences.filter(({ key }) => !key || !detailedKeys.has(key))]);
  const listed = all.slice(0, maxRows);

  const list = byId('differences');
  const expandedIDs = new Set([...list.querySelectorAll('details[open]')].map((details) => details.dataset.id));
  const focusedID = document.activeElement?.closest('details')?.dataset.id;
  setChildren(list, listed.map((difference) => differenceItem(report, difference, expandedIDs)));
  if (focusedID && !list.contains(document.activeElement)) {
    [...list.querySelectorAll('details')].find((details) => details.dataset.id === focusedID)
      ?.firstChild.focus({ preventScroll: true });
  }

  const note = describeOmittedKeys(report.difference_counts, listed.filter(({ key }) => key).length);
  setText(byId('differences-note'), note);
  byId('differences-section').hidden = listed.length === 0 && !note;
}

function describeOmittedKeys(counts, numListed) {
  const total = countKeys(counts);
  if (total <= numListed) return '';
  if (numListed === 0) return 'Parallax has not identified the divergent keys yet. Run "parallax check" to list them.';
  return `Showing ${numListed} of ${counts.is_lower_bound ? 'at least ' : ''}${formatCount(total)} divergent keys. ` +
    'To list more, run "parallax check --verbose".';
}

function differenceItem(report, difference, expandedIDs) {
  const id = difference.key ?? `${difference.type} ${difference.subject}`;
  // The bdi element keeps right-to-left text in a key from reordering the rest.
  const summary = element('summary', {},
    element('bdi', {}, describeSubject(difference)), ` ${describeProblem(report, difference)}`);
  const key = difference.key && element('p', { class: 'note' }, 'Key ', element('code', {}, difference.key),
    difference.revision && `, compared at revision ${difference.revision}`);
  const table = difference.groups.length > 0 && comparisonTable(report, difference);
  return element('li', {}, element('details', { 'data-id': id, open: expandedIDs.has(id) }, summary, key, table));
}

// recordFields lists the label of each field of a stored key, and a function
// that formats the field.
const recordFields = [
  ['Value size', (record) => `${formatCount(record.value_bytes)} B`],
  ['Value hash', (record) => record.value_hash?.slice(0, 8)],
  ['Create revision', (record) => String(record.create_revision)],
  ['Mod revision', (record) => String(record.mod_revision)],
  ['Version', (record) => String(record.version)],
  ['Lease', (record) => record.lease ?? 'none'],
];

// comparisonRows returns the label of each row, and its value for each group. A
// value is undefined if the group does not have the key.
function comparisonRows({ key, groups }) {
  if (!key) return [['State', groups.map((group) => group.description)]];
  return [
    ['Key exists', groups.map((group) => (group.record ? 'yes' : 'no'))],
    ...recordFields.map(([label, format]) => [label, groups.map((group) => group.record && format(group.record))]),
  ];
}

// comparisonTable has one column for each group of members that agree. Cells
// that differ from the majority are marked with a symbol as well as with color.
// Without a majority, all cells of a row with different values are marked.
function comparisonTable(report, difference) {
  const { groups, member_ids: divergentIDs } = difference;
  const majority = divergentIDs.length === 0 ? -1 :
    groups.findIndex((group) => !group.member_ids.some((id) => divergentIDs.includes(id)));

  const header = element('tr', {}, element('td'), ...groups.map((group, i) => element('th', { scope: 'col' },
    joinNames(report, group.member_ids), i === majority && element('small', {}, 'majority'))));
  const rows = comparisonRows(difference).map(([label, values]) => {
    const references = (majority < 0 ? values : [values[majority]]).filter(Boolean);
    const cells = values.map((value) => {
      const differs = value && references.some((reference) => reference !== value);
      return element('td', { class: differs && 'differs' }, differs && '≠ ', value ?? '–');
    });
    return element('tr', {}, element('th', { scope: 'row' }, label), ...cells);
  });

  return element('div', { class: 'scrollable' },
    element('table', { class: 'comparison' }, element('thead', {}, header), element('tbody', {}, ...rows)));
}
