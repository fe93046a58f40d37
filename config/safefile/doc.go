// Package safefile reads small files within limits, reads secrets, and writes files atomically.
package safefile
