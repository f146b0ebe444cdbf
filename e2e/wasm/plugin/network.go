// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"

	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm"
	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm/types"
)

// Buffers each direction until a line ends. Converts the client's line to upper case, and puts the plugin's name before
// the server's. The line "close" closes the connection, and "trap" traps.
type connection struct {
	types.DefaultTcpContext
	name string
}

func (c *connection) OnDownstreamData(size int, end bool) types.Action {
	if size == 0 {
		return types.ActionContinue
	}
	data := value(proxywasm.GetDownstreamData(0, size))
	switch {
	case string(data) == "trap\n":
		panic("requested")
	case string(data) == "close\n":
		must(proxywasm.CloseDownstream())
		return types.ActionPause
	case data[size-1] != '\n' && !end:
		return types.ActionPause
	}
	must(proxywasm.ReplaceDownstreamData(bytes.ToUpper(data)))
	return types.ActionContinue
}

func (c *connection) OnUpstreamData(size int, end bool) types.Action {
	if size == 0 {
		return types.ActionContinue
	}
	if data := value(proxywasm.GetUpstreamData(0, size)); data[size-1] != '\n' && !end {
		return types.ActionPause
	}
	must(proxywasm.PrependUpstreamData([]byte(c.name + ": ")))
	return types.ActionContinue
}
