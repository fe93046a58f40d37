// The entry point of the status page. It polls /v1/status, which alone
// determines the banner, and follows the divergence log for the history.
import * as api from './api.js';
import { headline, sentence } from './describe.js';
import { renderDifferences } from './differences.js';
import { byId, formatTime, setText } from './dom.js';
import { recordReport, renderHistory } from './history.js';
import { renderStatus, urgentTitle } from './status.js';

const pollIntervalMs = 2000;
const reconnectDelayMs = 3000;
const maxKeysFetched = 200;
const copyFeedbackMs = 2000;

let status = null; // the last report from /v1/status
let divergentKeys = []; // the last response from /v1/incident/keys
let isFollowingLog = false;

const bannerIcons = { consistent: '✓', divergent: '≠', inconclusive: '?', disconnected: '!', loading: '…' };

// showBanner displays a state, which is a key of bannerIcons. Unless the state
// is the status of a current report, the rest of the page is grayed out.
function showBanner(state, title, explanation) {
  byId('banner').dataset.state = state;
  setText(byId('banner-icon'), bannerIcons[state]);
  setText(byId('headline'), title);
  setText(byId('summary'), explanation);
  document.body.classList.toggle('stale', state === 'disconnected' || state === 'loading');
  document.title = state === 'loading' ? 'Parallax' : `${bannerIcons[state]} ${title} · Parallax`;
}

function showStatus(report) {
  renderStatus(report);
  if (!report.incident) divergentKeys = [];
  renderDifferences(report, divergentKeys);
  recordReport(report);
  renderHistory(report, isFollowingLog);
  status = report;

  showBanner(report.status, headline(report), sentence(report));
  const urgent = urgentTitle(report);
  if (urgent) document.title = `! ${urgent} · ${headline(report)} · Parallax`;
  setText(byId('updated'), `Updated at ${formatTime(report.time, report.time)}`);
  byId('main').hidden = false;
}

function describeFailure(error) {
  if (error instanceof api.ResponseError) return error.message;
  if (error.name === 'TimeoutError') return 'Parallax did not respond in time.';
  return 'This page could not get a status report from Parallax.';
}

function showLostContact(error) {
  const outdated = status ? ` The information below is from ${formatTime(status.time)} and may be out of date.` : '';
  showBanner('disconnected', status ? 'Lost contact with Parallax' : 'Cannot reach Parallax',
    `${describeFailure(error)} The current state of the cluster is unknown.${outdated} ` +
    'Check that Parallax is running. This page keeps trying to reconnect.');
}

const sleep = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });

// refreshKeys runs independently of the polling loop, so that a slow or failed
// request for keys never delays or changes the banner.
let isFetchingKeys = false;
async function refreshKeys() {
  if (isFetchingKeys) return;
  isFetchingKeys = true;
  const keys = await api.fetchDivergentKeys(maxKeysFetched).catch(() => []);
  isFetchingKeys = false;
  divergentKeys = status.incident ? keys : [];
  renderDifferences(status, divergentKeys);
}

async function pollStatus(signal) {
  while (!signal.aborted) {
    try {
      const report = await api.fetchStatus();
      if (signal.aborted) return;
      showStatus(report);
      if (report.incident) refreshKeys();
    } catch (error) {
      // This includes a report that could not be rendered. The previous result
      // must not remain on display as if it were current.
      if (!signal.aborted) showLostContact(error);
    }
    await sleep(pollIntervalMs);
  }
}

async function followLog(signal) {
  const onEvents = (events) => {
    isFollowingLog = true;
    events.forEach(recordReport);
    if (status) renderHistory(status, isFollowingLog);
  };
  while (!signal.aborted) {
    // The history reports that the log is unavailable, whatever the cause.
    await api.followEvents(signal, onEvents).catch(() => {});
    if (signal.aborted) return;
    isFollowingLog = false;
    await sleep(reconnectDelayMs);
  }
}

let activity = new AbortController();

// handleVisibilityChange stops all requests while the tab is hidden, because
// browsers allow only six connections to a host, shared among all tabs. The
// result is withdrawn for that time, since it may no longer be true.
function handleVisibilityChange() {
  activity.abort();
  showBanner('loading', 'Loading the cluster status…', '');
  if (document.hidden) return;

  activity = new AbortController();
  followLog(activity.signal);
  pollStatus(activity.signal);
}

// copyNextCommand falls back to selecting the command, because browsers provide
// the clipboard API only over HTTPS and on localhost.
async function copyNextCommand() {
  const command = byId('next-command');
  let copied = true;
  try {
    await navigator.clipboard.writeText(command.textContent);
  } catch {
    getSelection().selectAllChildren(command);
    copied = document.execCommand('copy');
  }
  setText(byId('copy'), copied ? 'Copied' : 'Press Ctrl+C');
  await sleep(copyFeedbackMs);
  setText(byId('copy'), 'Copy');
}

byId('copy').addEventListener('click', copyNextCommand);
document.addEventListener('visibilitychange', handleVisibilityChange);
handleVisibilityChange();
