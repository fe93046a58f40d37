#!/usr/bin/env python3
"""One ticket for each incident, over any restart, and for any number of Parallaxes.

    tickets.py STATE http://127.0.0.1:23791 http://127.0.0.1:23792 ...

A Parallax answers its own machine alone: the ports of others come by ssh -L or kubectl port-forward.

STATE is a file in which it remembers its tickets. Put your ticket system into ticket(): the only place that knows one.
Killed between ticket() and writing STATE, it opens that ticket again, with the same number.
A ticket closes when all Parallaxes that had said that the cluster is not whole say that it is. Take one that is gone for good off the command line.
"""
import http.client, json, os, sys, threading, time, urllib.request

FILE, *URLS = sys.argv[1:]
state = json.load(open(FILE)) if os.path.exists(FILE) else {"open": {}, "tickets": {}}
open_at = {url: cluster for url, cluster in state["open"].items() if url in URLS}  # which cluster each Parallax calls not whole
tickets = state["tickets"]  # cluster_id -> its newest ticket
lock = threading.Lock()


def ticket(verb, t, text):
    print(time.strftime("%T"), verb, t["number"], text, flush=True)


def handle(url, e):
    cluster, t = e["cluster_id"], tickets.get(e["cluster_id"])
    if e["event"] == "closed":
        open_at.pop(url, None)
    else:
        open_at[url] = cluster
        if t and not t["closed"]:
            ticket("EDIT", t, e["message"])
        elif t and e["opened"] <= t["closed"]:  # it is the same incident, within the hour
            t["closed"] = ""
            ticket("REOPEN", t, e["message"])
        else:
            t = tickets[cluster] = {"number": t["number"] + 1 if t else 1, "closed": ""}
            ticket("OPEN", t, e["message"])
    for cluster, t in tickets.items():
        if not t["closed"] and cluster not in open_at.values():
            t["closed"] = e["time"]
            ticket("CLOSE", t, e["message"])
    with open(FILE + ".new", "w") as f:
        json.dump({"open": open_at, "tickets": tickets}, f)
    os.replace(FILE + ".new", FILE)


def follow(url):
    while True:
        try:  # the newest line comes first, also after a break: nothing else is to be remembered
            for line in urllib.request.urlopen(url + "/v1/incident?follow=true", timeout=60):
                if line.strip():
                    with lock:
                        handle(url, json.loads(line))
        except (OSError, ValueError, http.client.HTTPException):
            pass  # it is restarted, or was killed within a line
        time.sleep(1)


for url in URLS[1:]:
    threading.Thread(target=follow, args=[url], daemon=True).start()
follow(URLS[0])
