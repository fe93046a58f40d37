package etcdclient

import (
	"errors"
	"os"
	"os/signal"
	"syscall"

	"golang.org/x/term"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// promptForPassword reads the password of user from the terminal, as etcdctl does. The commands
// that Parallax suggests never contain a password, so they rely on this prompt if the original
// command had its password in a flag.
//
// It returns an error if stdin is not a terminal, the password is empty, or the prompt is
// interrupted.
func promptForPassword(user string) (string, error) {
	errMissing := errors.New(config.MissingPasswordMessage)
	stdin := int(os.Stdin.Fd())
	state, err := term.GetState(stdin)
	if err != nil {
		return "", errMissing // standard input is not a terminal
	}

	// Catch signals in order to restore the terminal. ReadPassword turns echo off
	// and does not return on a signal, so echo would otherwise stay off.
	interrupted := make(chan os.Signal, 1)
	signal.Notify(interrupted, os.Interrupt, syscall.SIGTERM)
	defer signal.Stop(interrupted)

	escape.Fprintf(os.Stderr, "Password for etcd user %s: ", user)
	defer escape.Fprintf(os.Stderr, "\n") // the user's Enter key is not echoed

	// After a signal, this goroutine stays blocked until the command exits.
	entered := make(chan []byte, 1)
	go func() {
		password, _ := term.ReadPassword(stdin) // an error counts as no password
		entered <- password
	}()

	select {
	case password := <-entered:
		if len(password) > 0 {
			return string(password), nil
		}
	case <-interrupted:
		_ = term.Restore(stdin, state)
	}
	return "", errMissing
}
