// This file implements the interfaces in wit/ for Go.

package main

import (
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"slices"
	"strings"
	"time"
	"unsafe"
)

// Description is what the plugin says about itself. ConfigSchema is a JSON Schema for the check's config.
type Description struct {
	Name, Version, Summary, ConfigSchema string
	WantsURLs                            []string
}

// Status is the state of what was checked.
type Status uint8

const (
	Passing Status = iota
	Warning
	Critical
)

// Outcome is the result of one run.
type Outcome struct {
	Status  Status
	Output  string
	Metrics []Metric
}

// Metric is a measured value. Its name and the names of its labels may contain only a-z, 0-9 and _.
type Metric struct {
	Name   string
	Value  float64
	Labels map[string]string
	// IsCounter means that Value is the increase since the last run.
	IsCounter bool
}

// Request is an HTTP request. The plugin's allow.urls must grant its URL.
type Request struct {
	Method, URL string
	Headers     map[string]string
	Body        []byte
	Timeout     time.Duration
}

// Response is an HTTP response. Its headers have lowercase names.
type Response struct {
	Status  int
	Headers map[string][]string
	Body    []byte
}

// Send sends a request, and waits for the whole response. Go's net/http has no sockets in WebAssembly.
func Send(request Request) (Response, error) {
	method, url, body := lowerText(request.Method), lowerText(request.URL), lower(request.Body)
	headers, timeout := lowerPairs(request.Headers), uint32(request.Timeout.Milliseconds())
	result := new([6]uint32)
	importSend(method.address, method.length, url.address, url.length, headers.address, headers.length,
		body.address, body.length, timeout, unsafe.Pointer(result))
	if failed := uint8(result[0]) == 1; failed {
		return Response{}, errors.New(string(lift[byte](span{result[1], result[2]})))
	}
	response := Response{int(uint16(result[1])), map[string][]string{}, lift[byte](span{result[4], result[5]})}
	for _, header := range lift[[2]span](span{result[2], result[3]}) {
		name := string(lift[byte](header[0]))
		response.Headers[name] = append(response.Headers[name], string(lift[byte](header[1])))
	}
	return response, nil
}

//go:wasmimport lictor:plugin/http@1.3.0 send
func importSend(method, methodLength, url, urlLength, headers, headerCount, body, bodyLength, timeoutMs uint32,
	result unsafe.Pointer)

//go:wasmexport lictor:plugin/about@1.3.0#describe
func exportDescribe() uint32 {
	var urls []span
	for _, url := range description.WantsURLs {
		urls = append(urls, lowerText(url))
	}
	return lower([]span{
		lowerText(description.Name), lowerText(description.Version), lowerText(description.Summary),
		lowerText(description.ConfigSchema), {}, lower(urls), {}, {},
	}).address
}

//go:wasmexport lictor:plugin/check@1.3.0#run
func exportRun(config, configLength uint32) uint32 {
	type loweredMetric struct {
		name      span
		isCounter bool
		value     float64
		labels    span
	}
	type loweredOutcome struct {
		status          Status
		output, metrics span
	}
	outcome := runAndRecover(lift[byte](span{config, configLength}))
	var metrics []loweredMetric
	for _, metric := range outcome.Metrics {
		name, labels := lowerText(metric.Name), lowerPairs(metric.Labels)
		metrics = append(metrics, loweredMetric{name, metric.IsCounter, metric.Value, labels})
	}
	return lower([]loweredOutcome{{outcome.Status, lowerText(outcome.Output), lower(metrics)}}).address
}

func runAndRecover(config []byte) (outcome Outcome) {
	defer func() {
		if cause := recover(); cause != nil {
			outcome = Outcome{Status: Critical, Output: fmt.Sprintf("panic: %v\n%s", cause, debug.Stack())}
		}
	}()
	outcome, err := run(config)
	if err != nil {
		return Outcome{Status: Critical, Output: err.Error()}
	}
	return outcome
}

// span is a string or list in the component model's layout.
type span struct{ address, length uint32 }

// lowered keeps the values that the agent reads from being collected. Each run has a new instance of the plugin.
var lowered []any

func lower[T any](items []T) span {
	lowered = append(lowered, items)
	return span{uint32(uintptr(unsafe.Pointer(unsafe.SliceData(items)))), uint32(len(items))}
}

func lowerText(text string) span {
	return lower([]byte(strings.ToValidUTF8(text, "\uFFFD")))
}

func lowerPairs(pairs map[string]string) span {
	var items [][2]span
	for _, name := range slices.Sorted(maps.Keys(pairs)) {
		items = append(items, [2]span{lowerText(name), lowerText(pairs[name])})
	}
	return lower(items)
}

func lift[T any](items span) []T {
	return unsafe.Slice((*T)(unsafe.Add(nil, items.address)), items.length)
}

//go:linkname sbrk runtime.sbrk
func sbrk(size uintptr) unsafe.Pointer

// unused is the part of the last block from sbrk that allocate has not handed out.
var unused span

// allocate provides the memory for the strings and lists that the agent passes to the plugin. It cannot use Go's heap,
// because it is also called while the runtime starts, and must not start a garbage collection.
//
//go:wasmexport cabi_realloc
func allocate(old, oldSize, alignment, size uint32) uint32 {
	const page = 64 << 10
	size = (size + 15) &^ 15
	if unused.length < size || unused.address == 0 {
		length := (size/page + 1) * page
		unused = span{uint32(uintptr(sbrk(uintptr(length)))), length}
		if unused.address == 0 {
			panic("out of memory")
		}
	}
	address := unused.address
	unused = span{address + size, unused.length - size}
	copy(lift[byte](span{address, size}), lift[byte](span{old, oldSize}))
	return address
}

// main is required by the compiler, but is never called.
func main() {}
