package report_test

import (
	"reflect"
	"testing"

	"github.com/etcd-parallax/parallax/internal/divergencelog"
	"github.com/etcd-parallax/parallax/internal/report"
)

func TestReferenceDocIsUpToDate_Event(t *testing.T) {
	report.CheckSchemaFile(t, "../../docs/reference/event.schema.json", "Parallax divergence log event",
		reflect.TypeFor[divergencelog.Event](), "../divergencelog/event.go",
		"../../shadow/divergence/kind.go", "../../shadow/guarantee/guarantee.go")
}
