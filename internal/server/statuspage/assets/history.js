// Renders the incident history, with one entry for all events of an incident.
import { formatDuration, hasDifferences, sentence } from './describe.js';
import { byId, element, formatTime, secondsBetween, setChildren, setText } from './dom.js';

const maxIncidents = 50;

// incidents maps the ID of each incident to what is known about it.
const incidents = new Map();

// recordReport updates the history with an event or a status report. Passing
// the same report again, or an older one, does not undo later changes, so the
// log can be replayed after a reconnect.
export function recordReport(report) {
  if (!report.incident) return;
  const { id, opened_at: openedAt, resolution } = report.incident;
  const incident = incidents.get(id) ?? { id, openedAt, updatedAt: '', describedAt: '', summary: sentence(report) };
  incidents.set(id, incident);

  // Timestamps in reports sort correctly as text.
  if (report.time >= incident.updatedAt) Object.assign(incident, { updatedAt: report.time, resolution });

  // The last events of an incident only report that the members agree again. The
  // history describes what was wrong.
  if (hasDifferences(report) && report.time >= incident.describedAt) {
    Object.assign(incident, { describedAt: report.time, summary: sentence(report) });
  }
}

// describeOutcome returns a label for the state of an incident, and a sentence
// that explains it.
function describeOutcome(incident, status) {
  const duration = formatDuration(secondsBetween(incident.openedAt, incident.updatedAt));
  if (incident.resolution === 'consistent') return ['Resolved', `The incident was resolved after ${duration}.`];
  if (incident.resolution) {
    return ['Abandoned',
      `Parallax closed the incident after ${duration} because the members could no longer be compared.`];
  }
  if (incident.id === status.incident?.id || incident.updatedAt >= status.time) return ['Open', ''];
  return ['Unknown', 'The end of this incident was not recorded. Parallax may have restarted while it was open.'];
}

// renderHistory shows the incidents, newest first. status is the latest status
// report, and isLive is false if the divergence log cannot be followed.
export function renderHistory(status, isLive) {
  const sorted = [...incidents.values()].sort((a, b) => secondsBetween(a.openedAt, b.openedAt));
  for (const { id } of sorted.splice(maxIncidents)) incidents.delete(id);

  setChildren(byId('history'), sorted.map((incident) => {
    const [label, outcome] = describeOutcome(incident, status);
    return element('li', {},
      element('span', { class: label === 'Open' ? 'badge differs' : 'badge' }, label),
      element('span', {}, `Opened at ${formatTime(incident.openedAt, status.time)}. ${outcome}`,
        element('small', {}, `Last finding: ${incident.summary}`)));
  }));

  let note = sorted.length === 0 ? 'No incidents have been recorded.' : '';
  if (!isLive) note = 'This page is not connected to the divergence log, so the history may be incomplete.';
  setText(byId('history-note'), note);
}
