// Package docs embeds the documents that the code needs: the runbook, so that
// operators can read it without network access, and the JSON schemas, against
// which tests validate all JSON output.
package docs

import _ "embed" // for go:embed

// Runbook holds the Markdown source of docs/runbook.md.
//
//go:embed runbook.md
var Runbook string

// ReportSchema holds the published JSON Schema of the report format.
//
//go:embed reference/report.schema.json
var ReportSchema []byte

// EventSchema holds the published JSON Schema of a line of the divergence log.
//
//go:embed reference/event.schema.json
var EventSchema []byte
