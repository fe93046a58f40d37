// A client for Parallax's admin API. All paths are relative, so that the page
// also works behind a reverse proxy that adds a path prefix.

const reportSchema = 'parallax.report/v1';
const requestTimeoutMs = 5000;

// The event stream is considered broken after three missed keepalives.
const streamIdleTimeoutMs = 45000;

// A ResponseError means that the server responded, but not as expected. Its
// message is a sentence for the operator.
export class ResponseError extends Error {}

async function request(path, signal) {
  const response = await fetch(path, { signal, cache: 'no-store', redirect: 'error' });
  if (!response.ok) throw new ResponseError(`The server responded with HTTP status ${response.status}.`);
  return response;
}

// parseJSON is like JSON.parse, but returns integers that do not fit in a
// double as strings. A corrupt member may report such numbers, and rounding
// could make two different ones look equal.
function parseJSON(json) {
  return JSON.parse(json, (_, value, context) => {
    const wasRounded = typeof value === 'number' && !Number.isSafeInteger(value) &&
      /^-?\d+$/.test(context?.source ?? '');
    return wasRounded ? context.source : value;
  });
}

// fetchStatus returns the current status report.
export async function fetchStatus() {
  const response = await request('v1/status', AbortSignal.timeout(requestTimeoutMs));
  const report = parseJSON(await response.text());
  if (report?.schema !== reportSchema) {
    throw new ResponseError('The server sent a report that this page cannot read. Reload the page.');
  }
  return report;
}

// readLineBatches yields the complete, non-empty lines of a response body, in
// one array for each chunk received. A keepalive yields an empty array.
async function* readLineBatches(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partialLine = '';
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;

    const lines = (partialLine + value).split('\n');
    partialLine = lines.pop();
    yield lines.filter((line) => line !== '');
  }
}

// fetchDivergentKeys returns the differences for the first maxKeys divergent
// keys. It aborts the request early because there may be up to 10,000.
export async function fetchDivergentKeys(maxKeys) {
  const controller = new AbortController();
  const signal = AbortSignal.any([controller.signal, AbortSignal.timeout(requestTimeoutMs)]);
  let lines = [];
  for await (const batch of readLineBatches(await request('v1/incident/keys', signal))) {
    lines = lines.concat(batch);
    if (lines.length > maxKeys) break;
  }
  controller.abort();
  return lines.slice(0, maxKeys).map(parseJSON);
}

// followEvents calls onEvents with each batch of events in the divergence log,
// starting with the oldest stored event. The first batch is empty,
// and means that the connection has been established. The function returns or
// throws when the connection ends or signal is aborted.
export async function followEvents(signal, onEvents) {
  const idle = new AbortController();
  const startIdleTimer = () => setTimeout(() => idle.abort(), streamIdleTimeoutMs);
  let idleTimer = startIdleTimer();
  try {
    const response = await request('v1/incident?after=0&follow=true', AbortSignal.any([signal, idle.signal]));
    onEvents([]);
    for await (const lines of readLineBatches(response)) {
      clearTimeout(idleTimer);
      idleTimer = startIdleTimer();
      onEvents(lines.map((line) => JSON.parse(line)));
    }
  } finally {
    clearTimeout(idleTimer);
    idle.abort(); // closes the connection if an event could not be processed
  }
}
