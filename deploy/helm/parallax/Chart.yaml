apiVersion: v2
name: parallax
description: Detects data inconsistency between the members of an etcd cluster.
type: application
version: 0.0.0-dev
appVersion: v0.0.0-dev
kubeVersion: ">=1.27.0-0"
home: https://github.com/etcd-parallax/parallax
sources:
  - https://github.com/etcd-parallax/parallax
keywords: [etcd, consistency, corruption, monitoring]
