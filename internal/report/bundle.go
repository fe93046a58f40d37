package report

// A DiagnosticBundle describes the diagnostic bundle that "parallax collect"
// has written.
type DiagnosticBundle struct {
	// Path is the directory that holds the bundle.
	Path string `json:"path"`
	// AllFilesCollected is true if every file has been collected.
	AllFilesCollected bool `json:"complete"`
	// SizeBytes is the total size of the collected files in bytes.
	SizeBytes int64 `json:"size_bytes"`
	// MissingFiles lists the files that could not be collected, relative to the
	// directory.
	MissingFiles List[string] `json:"missing_files"`
}

// These codes are reported by "parallax collect".
const (
	// CodeFileNotCollected means that a file could not be added to the diagnostic
	// bundle.
	CodeFileNotCollected NoticeCode = "file_not_collected"
	// CodeBundleResumed means that the diagnostic bundle contains snapshots from an
	// earlier run.
	CodeBundleResumed NoticeCode = "bundle_resumed"
)
