// This module plots the last hour, with a bar for each minute. Each series has its own row and scale, because three
// unprotected responses matter even among a million requests.
//
// Horizontal lengths are percentages and vertical lengths are pixels, so the text keeps its size on a narrow screen.

import { svgElement } from './dom.js';
import { formatCount } from './format.js';

const minuteMs = 60_000;
const hourMs = 60 * minuteMs;
const textHeight = 20;
const rowHeight = 56;
const maxBarHeight = 30;

const percentOfHour = (ms) => `${100 * ms / hourMs}%`;
const formatTime = (time) => `${new Date(time).toISOString().slice(11, 16)} UTC`;
const note = (x, y, anchor, text) => svgElement('text', { class: 'note', x, y, 'text-anchor': anchor }, text);

// row draws one field of the minutes as bars that stand on baseline. start is the time at the left edge.
function row({ field, label }, minutes, start, baseline) {
  const peak = Math.max(0, ...minutes.map((minute) => minute[field]));
  const bars = minutes.filter((minute) => minute[field] > 0).map((minute) => {
    const height = Math.max(2, maxBarHeight * minute[field] / peak);
    const x = percentOfHour(Date.parse(minute.started_at) - start);
    return svgElement('rect', { x, y: baseline - height, width: percentOfHour(0.8 * minuteMs), height, rx: 1 },
      svgElement('title', {}, `${formatTime(minute.started_at)}: ${formatCount(minute[field])}`));
  });

  return svgElement('g', { 'data-id': field },
    svgElement('text', { y: baseline - maxBarHeight - 6 }, `${label} `,
      svgElement('tspan', { class: 'note', dx: 4 }, peak > 0 ? `peak ${formatCount(peak)}/min` : 'none')),
    svgElement('line', { x2: '100%', y1: baseline, y2: baseline }),
    ...bars);
}

// incidentSpan shades every minute in which the incident was open. It returns null if none of them is in the plot.
function incidentSpan(incident, now, start, bottom) {
  const minuteOffset = (time) => Math.floor((Date.parse(time) - start) / minuteMs) * minuteMs;
  const from = Math.max(0, minuteOffset(incident.opened_at));
  const to = minuteOffset(incident.resolved_at ?? now) + minuteMs;
  if (to <= from) return null;

  // The label can be wider than the span, so it extends toward the middle of the plot.
  const [labelAt, anchor] = from < hourMs / 2 ? [from, 'start'] : [to, 'end'];
  return svgElement('g', { class: 'incident' },
    svgElement('rect', { x: percentOfHour(from), width: percentOfHour(to - from), height: bottom }),
    note(percentOfHour(labelAt), -5, anchor, 'Incident'));
}

// drawPlot returns an svg element. It uses the report's time, because the browser's clock may differ from the host's.
export function drawPlot(report) {
  const { clients, last_hour: lastHour } = report.monitoring;
  const series = [
    clients && { field: 'requests', label: 'Client requests' },
    { field: 'keys_compared', label: 'Keys compared' },
    clients?.majority && { field: 'unprotected', label: 'Unprotected responses' },
  ].filter(Boolean);
  const start = (Math.floor(Date.parse(report.time) / minuteMs) + 1) * minuteMs - hourMs;
  const minutes = lastHour.filter((minute) => Date.parse(minute.started_at) >= start);
  const incident = report.incident ?? report.last_incident;
  const bottom = series.length * rowHeight;
  const height = bottom + textHeight;

  return svgElement('svg', { height, role: 'group', 'aria-label': 'Counts for each minute of the last hour' },
    incident && incidentSpan(incident, report.time, start, bottom),
    ...series.map((s, i) => row(s, minutes, start, (i + 1) * rowHeight)),
    note(0, height - 3, 'start', formatTime(start)),
    note('50%', height - 3, 'middle', formatTime(start + hourMs / 2)),
    note('100%', height - 3, 'end', 'now'));
}
