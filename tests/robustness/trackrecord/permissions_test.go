package trackrecord

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// permittedPrefix is where the user in reproduce14571 may write.
const permittedPrefix = "/permitted/"

// reproduce14571 reproduces etcd issue 14571. etcd 3.5.5 does not rebuild its cache of
// permissions when it installs a raft snapshot. A member that has joined through one
// therefore skips the writes of every user except root.
func reproduce14571(ctx context.Context, t *trial) error {
	const user = "writer"
	m := t.chosenMember()
	peer := t.Cluster.OtherMembers(m)[0]
	if err := addWriter(ctx, peer.Client(), user, permittedPrefix); err != nil {
		return err
	}
	if err := t.Cluster.Replace(ctx, m, false); err != nil {
		return err
	}
	t.startProxy()
	if err := t.startTraffic(ctx, permittedPrefix); err != nil {
		return err
	}

	// This client connects directly, because Parallax has the certificate of root.
	certificate := t.Cluster.CA.Issue(user, testutil.WithCommonName(user))
	client, err := cluster.Connect([]string{peer.ClientURL}, t.Cluster.CA.ClientTLS(certificate))
	if err != nil {
		return err
	}
	defer closeClient(client)
	if _, err := client.Put(ctx, permittedPrefix+"key", "v"); err != nil {
		return err
	}
	t.markDetectable(m)
	return t.verifyReports(ctx)
}

// addWriter creates a user, and a role of the same name, that may write under prefix.
func addWriter(ctx context.Context, c *clientv3.Client, name, prefix string) error {
	if _, err := c.RoleAdd(ctx, name); err != nil {
		return err
	}
	permission := clientv3.PermissionType(clientv3.PermWrite)
	if _, err := c.RoleGrantPermission(ctx, name, prefix, clientv3.GetPrefixRangeEnd(prefix), permission); err != nil {
		return err
	}
	if _, err := c.UserAddWithOptions(ctx, name, "", &clientv3.UserAddOptions{NoPassword: true}); err != nil {
		return err
	}
	_, err := c.UserGrantRole(ctx, name, name)
	return err
}
