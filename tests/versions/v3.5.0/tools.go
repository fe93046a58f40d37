//go:build tools
// +build tools

// Package tools imports the etcd server so that it stays in go.mod. The tool
// directive, which serves the same purpose, requires Go 1.24.
package tools

import _ "go.etcd.io/etcd/server/v3"
