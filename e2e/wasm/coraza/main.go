// SPDX-License-Identifier: Apache-2.0

// The Coraza web application firewall, with its embedded OWASP Core Rule Set.
package main

import (
	"github.com/corazawaf/coraza-proxy-wasm/wasmplugin"
	"github.com/proxy-wasm/proxy-wasm-go-sdk/proxywasm"
)

func main() {}

func init() { proxywasm.SetVMContext(wasmplugin.NewVMContext()) }
