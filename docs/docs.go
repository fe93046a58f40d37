// Package docs embeds the documents that the code needs: the runbook, so that
// operators can read it without network access, and the report schema, against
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
