package quorum

import "strconv"

// A MemberID identifies a member of an etcd cluster. Zero means that the member
// is unknown. It is printed and encoded in hexadecimal, as by etcdctl. Format
// it with %s or %v, because %x would encode the result of String again.
type MemberID uint64

// String returns the ID in hexadecimal.
func (id MemberID) String() string { return strconv.FormatUint(uint64(id), 16) }

// MarshalText encodes the ID in hexadecimal.
func (id MemberID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText parses a hexadecimal ID.
func (id *MemberID) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 16, 64)
	*id = MemberID(n)
	return err
}
