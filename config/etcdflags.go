package config

import "strings"

// EtcdFlagHint says what to do instead of setting name, if name is one of etcd's security flags that
// Parallax lacks. It returns "" for any other name.
//
// Parallax refuses these flags instead of ignoring them, because most of them restrict access.
func EtcdFlagHint(name string) string {
	switch name {
	case "client-cert-auth":
		return "use --trusted-ca-file alone, which makes Parallax require a certificate from every https:// client"
	case "client-cert-allowed-hostname":
		return "Parallax cannot check a client's host names, so list the common names in --client-cert-allowed-cn"
	case "client-cert-file", "client-key-file":
		return "use --cert and --key for the certificate that Parallax presents to etcd"
	case "auto-tls", "self-signed-cert-validity":
		return "Parallax generates no certificates, so use --cert-file and --key-file"
	case "cipher-suites":
		return "Parallax accepts only ECDHE with AES-GCM or ChaCha20-Poly1305; to refuse all TLS 1.2 suites, use " +
			"--tls-min-version=TLS1.3"
	case "tls-max-version":
		return "Parallax always offers TLS 1.3, so remove this setting"
	case "cors":
		return "Parallax relays etcd's CORS headers, so set this on the members"
	}
	if strings.HasPrefix(name, "peer-") {
		return "Parallax is not a peer, and connects to etcd's client URLs with --cacert, --cert and --key"
	}
	return ""
}
