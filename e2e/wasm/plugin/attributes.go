// SPDX-License-Identifier: Apache-2.0

package main

import (
	"strings"

	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm"
)

// Reads a path whose segments are separated by slashes, or if it has none, by dots.
func property(path string) string {
	separator := "."
	if strings.Contains(path, "/") {
		separator = "/"
	}
	data, err := proxywasm.GetProperty(strings.Split(path, separator))
	// Envoy's node lists all its extensions, which do not fit in a header.
	return describe(string(data[:min(len(data), 1024)]), err)
}

func (r *request) recordProperty() {
	r.recorded = append(r.recorded, property(r.argument))
}

func (r *request) OnHttpStreamDone() {
	switch r.action {
	case "record":
		r.recordProperty()
		must(proxywasm.SetSharedData(r.argument, []byte(strings.Join(r.recorded, " | ")), 0))
	case "classify":
		// As Istio's attributegen does.
		if result, _ := evaluate(r.argument); result == "\x01" {
			must(proxywasm.SetProperty([]string{"class"}, []byte("matched")))
		}
	}
}

func foreign(name, argument string) (string, error) {
	result, err := proxywasm.CallForeignFunction(name, []byte(argument))
	return string(result), err
}

func evaluate(expression string) (string, error) {
	token, err := foreign("expr_create", expression)
	if err != nil {
		return "", err
	}
	defer func() { value(foreign("expr_delete", token)) }()
	return foreign("expr_evaluate", token)
}
