package status

import (
	"time"

	"github.com/etcd-parallax/parallax/internal/report"
)

// expiryWarningTime is how long before a certificate expires the status warns. Keep it in sync with the
// ParallaxCertificateExpiring alert.
const expiryWarningTime = 14 * 24 * time.Hour

// A Certificate describes one of Parallax's own TLS files.
type Certificate struct {
	// Flag names the file, as in "--cert".
	Flag string
	// ExpiresAt is zero if the file is not in use. For a bundle of CAs, it is the earliest expiry.
	ExpiresAt time.Time
	IsCA      bool
}

// addCertificateWarnings warns about the certificates of Parallax and of the members that have expired
// or soon will. The probes cannot reveal an expiry, because their open connections outlive it.
func addCertificateWarnings(r *report.Report, own []Certificate) {
	warn := func(subject string, expiresAt time.Time, codeOnceExpired report.NoticeCode) {
		switch remaining := expiresAt.Sub(r.CreatedAt.Time); {
		case expiresAt.IsZero():
		case remaining < 0:
			r.Warn(report.Noticef(codeOnceExpired, "%s expired at %s.", subject, report.FormatTime(expiresAt)))
		case remaining < expiryWarningTime:
			r.Warn(report.Noticef(report.CodeCertificateExpiring, "%s expires at %s.",
				subject, report.FormatTime(expiresAt)))
		}
	}

	for _, c := range own {
		if c.IsCA {
			// After a rotation, a bundle often keeps an old CA that nothing uses. If the CA is in use,
			// its expiry shows as refused connections.
			warn("A CA certificate in "+c.Flag, c.ExpiresAt, report.CodeCertificateExpiring)
		} else {
			warn("Parallax's certificate in "+c.Flag, c.ExpiresAt, report.CodeCertificateExpired)
		}
	}
	for _, m := range r.Members {
		warn("The certificate that "+m.DisplayName()+" last presented", m.CertificateExpiresAt.Time,
			report.CodeCertificateExpired)
	}
}
