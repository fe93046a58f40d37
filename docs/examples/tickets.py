#!/usr/bin/env python3
"""Keeps one ticket per incident, across restarts and for several Parallax instances.

    tickets.py STATE_FILE http://127.0.0.1:23791 http://127.0.0.1:23792 ...

Parallax serves its API only on localhost. To follow an instance on another host,
forward its port with "ssh -L" or "kubectl port-forward".

To connect your ticket system, replace the body of update_ticket(). If this program
is killed after that call but before it saves STATE_FILE, it repeats the call with
the same ticket number.

A ticket is closed when every instance that reported the incident has reported its
end. If you remove an instance permanently, remove its URL from the command line.
"""
import http.client, json, os, sys, threading, time, urllib.request

STATE_FILE, *URLS = sys.argv[1:]
state = json.load(open(STATE_FILE)) if os.path.exists(STATE_FILE) else {"divergent": {}, "tickets": {}}

# Maps the URL of each instance that has an open incident to the ID of its cluster.
divergent = {url: cluster for url, cluster in state["divergent"].items() if url in URLS}

# Maps a cluster ID to its latest ticket. Each instance assigns its own incident IDs,
# so one ticket can cover several.
tickets = state["tickets"]
lock = threading.Lock()


def update_ticket(action, ticket, text):
    print(time.strftime("%T"), action, ticket["number"], text, flush=True)


def record_open_incident(event):
    cluster, incident = event["cluster"]["id"], event["incident"]["id"]
    ticket = tickets.get(cluster)
    if ticket and ticket["open"]:
        action = "EDIT"
    elif ticket and incident in ticket["incidents"]:
        action = "REOPEN"
    else:
        action = "OPEN"
        ticket = tickets[cluster] = {"number": ticket["number"] + 1 if ticket else 1, "incidents": []}
    ticket["open"] = True
    if incident not in ticket["incidents"]:
        ticket["incidents"].append(incident)
    update_ticket(action, ticket, event["summary"])


def handle(url, event):
    if event["event"] in ("opened", "updated"):
        divergent[url] = event["cluster"]["id"]
        record_open_incident(event)
    elif event["event"] in ("resolved", "verified"):
        divergent.pop(url, None)

    for cluster, ticket in tickets.items():
        if ticket["open"] and cluster not in divergent.values():
            ticket["open"] = False
            update_ticket("CLOSE", ticket, event["summary"])

    with open(STATE_FILE + ".new", "w") as f:
        json.dump({"divergent": divergent, "tickets": tickets}, f)
    os.replace(STATE_FILE + ".new", STATE_FILE)


def follow(url):
    while True:
        try:
            # The stream starts with the latest event, so a reconnect loses nothing.
            for line in urllib.request.urlopen(url + "/v1/incident?follow=true", timeout=60):
                if line.strip():
                    with lock:
                        handle(url, json.loads(line))
        except (OSError, ValueError, http.client.HTTPException):
            pass  # Parallax is restarting, or was killed in the middle of a line.
        time.sleep(1)


for url in URLS[1:]:
    threading.Thread(target=follow, args=[url], daemon=True).start()
follow(URLS[0])
