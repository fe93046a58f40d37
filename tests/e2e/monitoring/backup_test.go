package monitoring

import (
	"cmp"
	"fmt"
	"strings"
	"testing"
)

// backupFunctions defines shell functions that create a file with a name and a date.
const backupFunctions = `
good() { cp ` + backupPath + ` "$1"; touch -d "$2" "$1"; }
truncated() { head -c 10000 ` + backupPath + ` >"$1"; touch -d "$2" "$1"; }
`

// TestBackupUnit_ChecksNewestCompleteBackup starts the shipped unit, and reads the exit code
// from the metric on which the alerts are based.
func TestBackupUnit_ChecksNewestCompleteBackup(t *testing.T) {
	t.Parallel()
	h := bootHost(t)
	h.Run(t, readPage(t, "install.md", "## Install by hand").next(t, "sh"))

	const intact, damaged, missing = 0, 1, 2
	for i, tc := range []struct {
		name, parentDir, pattern, files string
		want                            int
	}{
		{name: "unfinished files", want: intact,
			files: "good a.db -1hour; for s in part partial tmp; do truncated b.db.$s now; done"},
		{name: "only an unfinished file", files: "truncated a.db.part now", want: missing},
		{name: "link", pattern: "latest.db", files: "good a.db -1hour; ln -s a.db latest.db", want: intact},
		{name: "link to an old backup", pattern: "latest.db", want: missing,
			files: "good a.db -3days; ln -s a.db latest.db"},
		{name: "new link to the previous backup", want: damaged,
			files: "good a.db -2hours; truncated b.db -1hour; ln -s a.db latest.db"},
		{name: "dangling link", files: "good a.db -1hour; ln -s gone.db latest.db", want: intact},
		{name: "future file and a bad backup", files: "good a.db +1year; truncated b.db -1hour", want: damaged},
		{name: "future file and a good backup", files: "truncated a.db +3hours; good b.db -1hour", want: intact},
		{name: "future file and an old backup", files: "good a.db +1year; good b.db -3days", want: missing},
		{name: "file server with a fast clock", files: "good a.db -1day; truncated b.db +1minute", want: damaged},
		{name: "special characters", files: `good a.db -2hours; truncated $'a.db\n $(b) *.db' -1hour`, want: damaged},
		{name: "home", parentDir: "/home", files: "good a.db now; chown -R 1001 .; chmod -R go= .", want: intact},
		{name: "root's home", parentDir: "/root", files: "good a.db now", want: intact},
	} {
		t.Run(tc.name, func(t *testing.T) {
			dir := fmt.Sprintf("%s/backups%d", cmp.Or(tc.parentDir, "/srv"), i)
			h.Run(t, backupFunctions+"mkdir -p "+dir+"; cd "+dir+"; "+tc.files)
			h.WriteFile(t, "/etc/parallax/check.env", "BACKUP_FILES="+dir+"/"+cmp.Or(tc.pattern, "*")+"\n")

			// Without reset-failed, systemd allows only five starts in ten seconds.
			metric := h.Run(t, `rm -f /var/lib/parallax-check/*.prom
				systemctl reset-failed; systemctl start parallax-check-backup 2>/dev/null || true
				grep ^parallax_check_exit_code /var/lib/parallax-check/parallax-check-backup.prom`)
			if !strings.HasSuffix(metric, fmt.Sprintf(" %d", tc.want)) {
				t.Errorf("got %s, want %d", metric, tc.want)
			}
		})
	}
}
