module github.com/etcd-parallax/parallax/tests/versions/prometheus-operator

go 1.26.0

// The operator is not built. The tests only read its CustomResourceDefinitions
// from example/prometheus-operator-crd.
require github.com/prometheus-operator/prometheus-operator v0.93.0
