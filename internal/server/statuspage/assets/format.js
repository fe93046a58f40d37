// This module formats the values of a report.

export const formatCount = (n) => n.toLocaleString('en');
export const plural = (n, one, many = `${one}s`) => `${formatCount(n)} ${n === 1 ? one : many}`;
export const memberName = (member) => (member.name_shared ? `${member.name} (${member.id})` : member.name || member.id);
export const capitalize = (text) => text.replace(/^./, (first) => first.toUpperCase());

// memberTone returns the CSS class that colors a member's status.
export function memberTone({ status }) {
  if (status === 'ok') return 'good';
  return status === 'divergent' || status === 'conflicting' ? 'error' : 'warning';
}

export function formatBytes(bytes) {
  for (const [unit, size] of [['GiB', 2 ** 30], ['MiB', 2 ** 20]]) {
    if (bytes >= size) return `${(bytes / size).toFixed(1)} ${unit}`;
  }
  return `${Math.ceil(bytes / 1024)} KiB`;
}

// formatUptime rounds down to the largest whole unit, so 50 hours is "2 days".
export function formatUptime(seconds) {
  for (const [unit, length] of [['day', 86400], ['hour', 3600], ['minute', 60]]) {
    if (seconds >= length) return plural(Math.floor(seconds / length), unit);
  }
  return 'less than a minute';
}

export const secondsBetween = (start, end) => Math.max(0, Date.parse(end) - Date.parse(start)) / 1000;
export const formatAge = (seconds) =>
  (seconds < 60 ? `${Math.floor(seconds)} s` : formatUptime(seconds)).replace(' ', '\u00a0');
