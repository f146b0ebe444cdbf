// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm"
	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm/types"
)

const notGRPC = -1

// Appends the plugin's name to a header in each direction.
type headerEdit struct {
	types.DefaultHttpContext
	name string
}

func (h *headerEdit) OnHttpRequestHeaders(int, bool) types.Action {
	must(proxywasm.AddHttpRequestHeader("x-plugins", h.name))
	return types.ActionContinue
}

func (h *headerEdit) OnHttpResponseHeaders(int, bool) types.Action {
	must(proxywasm.AddHttpResponseHeader("x-plugins", h.name))
	return types.ActionContinue
}

// Also does what the header x-do says, as "ACTION" or "ACTION ARGUMENT". If the request has the header x-for, only the
// plugin of that name does.
type request struct {
	headerEdit
	plugin           *plugin
	id               uint32
	action, argument string
	recorded         []string
}

// Keeps the memory of the action "grow" reachable.
var allocated [][]byte

func (r *request) OnHttpRequestHeaders(count int, end bool) types.Action {
	if target, err := proxywasm.GetHttpRequestHeader("x-for"); err != nil || target == r.name {
		command, _ := proxywasm.GetHttpRequestHeader("x-do")
		r.action, r.argument, _ = strings.Cut(command, " ")
	}
	r.headerEdit.OnHttpRequestHeaders(count, end)
	switch r.action {
	case "headers":
		must(proxywasm.AddHttpRequestHeader("x-twice", "2"))
		must(proxywasm.ReplaceHttpRequestHeader("X-Replaced", "new"))
		must(proxywasm.RemoveHttpRequestHeader("x-removed"))
	case "all-headers":
		headers := value(proxywasm.GetHttpRequestHeaders())
		must(proxywasm.ReplaceHttpRequestHeaders(append(headers, [2]string{"x-appended", "1"})))
	case "set":
		name, text, _ := strings.Cut(r.argument, " ")
		must(proxywasm.ReplaceHttpRequestHeader(name, text))
	case "get":
		return reply(describe(proxywasm.GetHttpRequestHeader(r.argument)))
	case "end-of-stream":
		return reply(strconv.FormatBool(end))
	case "reply":
		return deny()
	case "reply-grpc":
		must(proxywasm.SendHttpResponse(403, nil, []byte("denied"), 7))
		return types.ActionPause
	case "body":
		must(proxywasm.RemoveHttpRequestHeader("content-length"))
	case "tick":
		r.plugin.afterTick(r.id, func() { resumeRequest("tick") })
		return types.ActionPause
	case "tick-reply":
		r.plugin.afterTick(r.id, func() { deny() })
		return types.ActionPause
	case "call", "call-without-authority":
		return r.call(resumeRequest)
	case "queue":
		queue := value(proxywasm.RegisterSharedQueue("queue-" + r.name))
		r.plugin.onMessage = append(r.plugin.onMessage, func(message string) {
			must(proxywasm.SetEffectiveContext(r.id))
			resumeRequest(message)
		})
		must(proxywasm.EnqueueSharedQueue(queue, []byte(r.argument)))
		return types.ActionPause
	case "shared-data":
		return reply(useSharedData(r.argument))
	case "metrics":
		counter, gauge := proxywasm.DefineCounterMetric("test_requests"), proxywasm.DefineGaugeMetric("test_level")
		count, level := counter.Value(), gauge.Value()
		counter.Increment(3)
		gauge.Add(5)
		gauge.Add(-1)
		proxywasm.DefineHistogramMetric("test_sizes").Record(7)
		return reply(fmt.Sprint(counter.Value()-count, gauge.Value()-level))
	case "property":
		return reply(property(r.argument))
	case "record":
		r.recordProperty()
	case "recorded":
		data, _, _ := proxywasm.GetSharedData(r.argument)
		must(proxywasm.SendHttpResponse(200, [][2]string{{"x-result", string(data)}}, nil, notGRPC))
		return types.ActionPause
	case "reroute":
		before := property("xds.route_name")
		must(proxywasm.ReplaceHttpRequestHeader(":path", r.argument))
		return reply(before + " " + property("xds.route_name"))
	case "show-cluster":
		must(proxywasm.AddHttpRequestHeader("x-cluster", property("xds.cluster_name")))
	case "foreign":
		name, argument, _ := strings.Cut(r.argument, " ")
		return reply(describe(foreign(name, value(strconv.Unquote(argument)))))
	case "zlib":
		return reply(describe(foreign("uncompress", value(foreign("compress", r.argument)))))
	case "evaluate":
		return reply(describe(evaluate(r.argument)))
	case "set-twice":
		must(proxywasm.SetProperty([]string{r.argument}, []byte("first")))
		return reply(fmt.Sprint(proxywasm.SetProperty([]string{r.argument}, []byte("second")), " ", property(r.argument)))
	case "set-property":
		must(proxywasm.SetProperty([]string{"color"}, []byte(r.argument)))
		return reply(property("color"))
	case "env":
		text, isSet := os.LookupEnv(r.argument)
		return reply(fmt.Sprint(text, " ", isSet))
	case "wasi":
		_, printErr := fmt.Println("printed by", r.name)
		_, openErr := os.Open("/etc/hostname")
		return reply(fmt.Sprint(printErr, time.Now().Year() > 2020, openErr != nil))
	case "trap":
		panic("requested")
	case "loop":
		for {
		}
	case "grow":
		for {
			allocated = append(allocated, make([]byte, 16<<20))
		}
	}
	return types.ActionContinue
}

func (r *request) OnHttpRequestBody(size int, end bool) types.Action {
	switch {
	case r.action == "stream" && size > 0:
		must(proxywasm.ReplaceHttpRequestBody(bytes.ToUpper(value(proxywasm.GetHttpRequestBody(0, size)))))
	case (r.action == "body" || r.action == "reply-to-body") && !end:
		return types.ActionPause
	case r.action == "body":
		r.editRequestBody(size)
	case r.action == "reply-to-body":
		return deny()
	case r.action == "tick-body" && end:
		r.plugin.afterTick(r.id, func() { must(proxywasm.ResumeHttpRequest()) })
		return types.ActionPause
	}
	return types.ActionContinue
}

func (r *request) editRequestBody(size int) {
	must(proxywasm.ReplaceHttpRequestBody(bytes.ToUpper(value(proxywasm.GetHttpRequestBody(0, size)))))
	must(proxywasm.PrependHttpRequestBody([]byte("<")))
	must(proxywasm.AppendHttpRequestBody([]byte(">")))
}

func (r *request) OnHttpRequestTrailers(count int) types.Action {
	if r.action == "trailers" {
		must(proxywasm.AddHttpRequestTrailer("x-count", strconv.Itoa(count)))
		must(proxywasm.ReplaceHttpRequestTrailer("x-sum", value(proxywasm.GetHttpRequestTrailer("x-sum"))+"0"))
	}
	return types.ActionContinue
}

func (r *request) OnHttpResponseHeaders(count int, end bool) types.Action {
	r.headerEdit.OnHttpResponseHeaders(count, end)
	switch r.action {
	case "headers":
		must(proxywasm.ReplaceHttpResponseHeader("x-status", value(proxywasm.GetHttpResponseHeader(":status"))))
		must(proxywasm.RemoveHttpResponseHeader("x-server"))
	case "status":
		must(proxywasm.ReplaceHttpResponseHeader(":status", r.argument))
	case "body":
		must(proxywasm.RemoveHttpResponseHeader("content-length"))
	case "reply-to-response":
		r.action = ""
		return deny()
	case "tick-response":
		r.plugin.afterTick(r.id, func() { resumeResponse("tick") })
		return types.ActionPause
	case "call-response":
		return r.call(resumeResponse)
	case "response-property":
		must(proxywasm.AddHttpResponseHeader("x-result", property(r.argument)))
	case "record":
		r.recordProperty()
	case "trap-response":
		panic("requested")
	}
	return types.ActionContinue
}

func (r *request) OnHttpResponseBody(size int, end bool) types.Action {
	if r.action == "body" {
		if !end {
			return types.ActionPause
		}
		must(proxywasm.AppendHttpResponseBody(fmt.Appendf(nil, " (%d bytes)", size)))
	}
	return types.ActionContinue
}

func (r *request) OnHttpResponseTrailers(int) types.Action {
	if r.action == "trailers" {
		must(proxywasm.AddHttpResponseTrailer("x-plugins", r.name))
		must(proxywasm.RemoveHttpResponseTrailer("x-removed"))
	}
	return types.ActionContinue
}

// Posts to the cluster that the argument names, and passes a summary of the response to resume.
func (r *request) call(resume func(string)) types.Action {
	headers := [][2]string{{":method", "POST"}, {":path", "/callout"}, {":authority", "callout"}, {"x-from", r.name}}
	if r.action == "call-without-authority" {
		headers[2][1] = ""
	}
	_, err := proxywasm.DispatchHttpCall(r.argument, headers, []byte("question"), nil, 60_000, func(count, size, _ int) {
		if count == 0 {
			resume("failed")
			return
		}
		seen := map[string]string{}
		for _, header := range value(proxywasm.GetHttpCallResponseHeaders()) {
			seen[header[0]] = header[1]
		}
		body, _ := proxywasm.GetHttpCallResponseBody(0, size)
		resume(fmt.Sprintf("%s %s %s %s", seen[":status"], seen["x-seen-path"], seen["x-seen-x-from"], body))
	})
	if err != nil {
		return reply(err.Error())
	}
	return types.ActionPause
}

func resumeRequest(result string) {
	must(proxywasm.AddHttpRequestHeader("x-result", result))
	must(proxywasm.ResumeHttpRequest())
}

func resumeResponse(result string) {
	must(proxywasm.AddHttpResponseHeader("x-result", result))
	must(proxywasm.ResumeHttpResponse())
}

func reply(text string) types.Action {
	must(proxywasm.SendHttpResponse(200, nil, []byte(text), notGRPC))
	return types.ActionPause
}

func deny() types.Action {
	must(proxywasm.SendHttpResponse(418, [][2]string{{"x-reason", "plugin"}}, []byte("denied"), notGRPC))
	return types.ActionPause
}

// Reads a new key, writes it, and writes it twice more with the same CAS number.
func useSharedData(key string) string {
	_, _, missing := proxywasm.GetSharedData(key)
	must(proxywasm.SetSharedData(key, []byte("first"), 0))
	_, cas, err := proxywasm.GetSharedData(key)
	must(err)
	must(proxywasm.SetSharedData(key, []byte("second"), cas))
	stale := proxywasm.SetSharedData(key, []byte("third"), cas)
	data, _, err := proxywasm.GetSharedData(key)
	must(err)
	return fmt.Sprint(errors.Is(missing, types.ErrorStatusNotFound), errors.Is(stale, types.ErrorStatusCasMismatch), " ", string(data))
}

func describe(text string, err error) string {
	if err != nil {
		return err.Error()
	}
	return strconv.QuoteToASCII(text)
}
