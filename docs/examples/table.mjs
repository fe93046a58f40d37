// Prints a table of the members whenever the state of the cluster changes.
// Requires Node.js 18 or later, and no packages.
//
//     node table.mjs http://127.0.0.1:23791
import { createInterface } from 'node:readline';
import { Readable } from 'node:stream';

function print({ time, status, summary, members }) {
  console.log(`\n${time}  ${status.toUpperCase()}: ${summary}`);
  console.table(members.map((member) => ({
    name: member.name,
    status: member.status,
    missing_keys: member.difference_counts?.missing_keys ?? 0,
    extra_keys: member.difference_counts?.extra_keys ?? 0,
    changed_keys: member.difference_counts?.changed_keys ?? 0,
    revision_offset: member.revision_offset,
  })));
}

for (;;) {
  try {
    // The stream starts with the latest event, so a reconnect loses nothing.
    const response = await fetch(`${process.argv[2]}/v1/incident?follow=true`);
    for await (const line of createInterface({ input: Readable.fromWeb(response.body) })) {
      if (line) print(JSON.parse(line)); // empty lines keep the connection alive
    }
  } catch {
    // Parallax is probably restarting. Try again.
  }
  await new Promise((resolve) => setTimeout(resolve, 1000));
}
