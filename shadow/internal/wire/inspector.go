package wire

// A CallInspector receives the messages of one gRPC call. It is the same type as CallInspector in
// package proxy/tap, which documents the methods. The shadow does not import the proxy.
type CallInspector = interface {
	RequestData(data []byte, size int, isLast bool) (keepInspecting bool)
	ResponseData(data []byte, size int, isLast bool) (keepInspecting bool)
	End(code int, wasInterrupted bool)
}
