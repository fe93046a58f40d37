package report_test

import (
	"reflect"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
)

func TestReferenceDocIsUpToDate_Event(t *testing.T) {
	report.CheckSchemaFile(t, "../../docs/reference/event.schema.json", "Parallax divergence log event",
		reflect.TypeFor[divergencelog.Event](), "../server/divergencelog/event.go",
		"../../shadow/divergence/kind.go", "../../shadow/guarantee/guarantee.go")
}
