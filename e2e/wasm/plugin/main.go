// SPDX-License-Identifier: Apache-2.0

// The tests' proxy-wasm plugin. One module has every behaviour, because a debug build of the proxy compiles slowly.
//
// Its configuration is an object of strings:
//
//	name  appended to the header x-plugins of each request and response
//	mode  "network": a network plugin; "headers": only the x-plugins edit; "refuse": fails to start; "declare": declares a property
//
// Otherwise the request header x-do selects an action: see http.go.
package main

import (
	"strings"

	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm"
	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm/types"
)

func main() {}

func init() {
	proxywasm.SetPluginContext(func(uint32) types.PluginContext { return &plugin{} })
}

type plugin struct {
	types.DefaultPluginContext
	name, mode string
	// The actions that wait for the next tick, and for a message in the queue.
	onTick    []func()
	onMessage []func(string)
}

func (p *plugin) OnPluginStart(int) types.OnPluginStartStatus {
	configuration, _ := proxywasm.GetPluginConfiguration()
	// encoding/json would add a third to the module.
	parts := strings.Split(string(configuration), `"`)
	for i := 1; i+2 < len(parts); i += 4 {
		switch parts[i] {
		case "name":
			p.name = parts[i+2]
		case "mode":
			p.mode = parts[i+2]
		}
	}
	if p.mode == "declare" {
		// The property "fixed" is read-only.
		value(foreign("declare_property", "\x0a\x05fixed\x10\x01"))
	}
	return p.mode != "refuse"
}

func (p *plugin) NewHttpContext(id uint32) types.HttpContext {
	switch p.mode {
	case "network":
		return nil
	case "headers":
		return &headerEdit{name: p.name}
	}
	return &request{headerEdit: headerEdit{name: p.name}, plugin: p, id: id}
}

func (p *plugin) NewTcpContext(uint32) types.TcpContext {
	return &connection{name: p.name}
}

func (p *plugin) afterTick(id uint32, action func()) {
	p.onTick = append(p.onTick, func() {
		if proxywasm.SetEffectiveContext(id) == nil {
			action()
		}
	})
	must(proxywasm.SetTickPeriodMilliSeconds(10))
}

func (p *plugin) OnTick() {
	must(proxywasm.SetTickPeriodMilliSeconds(0))
	waiting := p.onTick
	p.onTick = nil
	for _, action := range waiting {
		action()
	}
}

func (p *plugin) OnQueueReady(queue uint32) {
	message := value(proxywasm.DequeueSharedQueue(queue))
	action := p.onMessage[0]
	p.onMessage = p.onMessage[1:]
	action(string(message))
}

// A host call that fails unexpectedly is a trap, which the test sees.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

func value[T any](result T, err error) T {
	must(err)
	return result
}
