// A gRPC client for etcd on Node's http2 module, which is built on nghttp2. It uses one connection, and
// never cancels a stream.
//
// Usage: node client.js URL MEMBER_ID
//
// It connects until the proxy at URL leads to the member, and then runs the commands on stdin. It prints a
// line for everything that happens, which starts with the name that the command has given to the call.
//
//   watch NAME PREFIX   list PREFIX and watch it from the next revision
//   progress NAME       keep asking for the progress of that watch
//   put NAME KEY        write KEY
'use strict';
const http2 = require('node:http2');
const readline = require('node:readline');

const [url, memberID] = process.argv.slice(2);
const watches = new Map();

function varint(value) {
  const bytes = [];
  for (value = BigInt(value); value > 127n; value >>= 7n) bytes.push(Number(value & 127n) | 128);
  return Buffer.from([...bytes, Number(value)]);
}

// encode returns a protobuf message, given its fields by number.
function encode(fields) {
  return Buffer.concat(Object.entries(fields).flatMap(([number, value]) => typeof value === 'bigint'
    ? [varint(number << 3), varint(value)]
    : [varint(number << 3 | 2), varint(value.length), Buffer.from(value)]));
}

// decode is the inverse of encode. Of a repeated field, it keeps the last value.
function decode(message) {
  const fields = {};
  let at = 0;
  const readVarint = () => {
    for (let value = 0n, shift = 0n; ; shift += 7n) {
      value |= BigInt(message[at] & 127) << shift;
      if (message[at++] < 128) return value;
    }
  };
  while (at < message.length) {
    const tag = Number(readVarint()), value = readVarint();
    fields[tag >> 3] = tag & 7 ? message.subarray(at, at += Number(value)) : value;
  }
  return fields;
}

function frame(fields) {
  const message = encode(fields), header = Buffer.alloc(5);
  header.writeUInt32BE(message.length, 1);
  return Buffer.concat([header, message]);
}

// open starts a call. It passes onEnd the gRPC status, or "none" if the stream ends without one.
function open(session, method, onEnd) {
  const stream = session.request({
    ':method': 'POST', ':path': '/etcdserverpb.' + method, 'content-type': 'application/grpc', 'te': 'trailers',
  });
  let hasEnded = false;
  const end = (status) => {
    if (status === undefined || hasEnded) return;
    hasEnded = true;
    onEnd(status);
  };
  stream.on('response', (headers) => end(headers['grpc-status']));
  stream.on('trailers', (headers) => end(headers['grpc-status']));
  stream.on('close', () => end('none'));
  stream.on('error', () => {}); // 'close' follows
  return stream;
}

// call makes a unary call, and returns its status and the fields of its response's header.
function call(session, method, request) {
  return new Promise((resolve) => {
    const chunks = [];
    let status;
    const stream = open(session, method, (s) => { status = s; });
    stream.on('data', (chunk) => chunks.push(chunk));
    stream.on('close', () => {
      const header = status === '0' ? decode(decode(Buffer.concat(chunks).subarray(5))[1]) : {};
      resolve({ status, memberID: header[2], revision: header[3] });
    });
    stream.end(frame(request));
  });
}

const commands = {
  async watch(session, name, prefix) {
    const keys = { 1: prefix, 2: prefix.replace(/\/$/, '0') };
    const { revision } = await call(session, 'KV/Range', keys);
    const stream = open(session, 'Watch/Watch', (status) => console.log(name, 'ended', status));
    stream.on('data', () => console.log(name, 'data'));
    stream.write(frame({ 1: encode({ ...keys, 3: revision + 1n }) }));
    watches.set(name, stream);
  },
  progress(_, name) {
    const stream = watches.get(name);
    setInterval(() => stream.writable && stream.write(frame({ 3: '' })), 100);
  },
  async put(session, name, key) {
    console.log(name, 'ended', (await call(session, 'KV/Put', { 1: key, 2: 'v' })).status);
  },
};

async function connect() {
  for (let attempt = 0; attempt < 1000; attempt++) {
    const session = http2.connect(url);
    session.on('error', (error) => console.log('connection error', error.message));
    if ((await call(session, 'KV/Range', { 1: '/served' })).memberID === BigInt(memberID)) return session;
    session.close();
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  throw new Error('no connection has reached the member');
}

connect().then((session) => {
  session.on('close', () => console.log('connection closed'));
  readline.createInterface({ input: process.stdin })
    .on('line', (line) => {
      const [command, ...args] = line.split(' ');
      commands[command](session, ...args);
    })
    .on('close', () => process.exit());
  console.log('connection open');
});
