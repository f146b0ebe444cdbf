;; SPDX-License-Identifier: Apache-2.0
;; A plugin of ABI 0.1.0. It pauses each message until a tick, and adds its configuration to the response as x-plugins.
;; It also has the Wasm features that only some compilers emit.
(module
  (import "env" "proxy_get_configuration" (func $configuration (param i32 i32) (result i32)))
  (import "env" "proxy_add_header_map_value" (func $add (param i32 i32 i32 i32 i32) (result i32)))
  (import "env" "proxy_set_tick_period_milliseconds" (func $period (param i32) (result i32)))
  (import "env" "proxy_set_effective_context" (func $select (param i32) (result i32)))
  (import "env" "proxy_continue_request" (func $continue_request (result i32)))
  (import "env" "proxy_continue_response" (func $continue_response (result i32)))
  (import "env" "proxy_clear_route_cache" (func $clear_route (result i32)))
  (memory (export "memory") 1)
  (memory $second 1)
  (table 1 externref)
  (tag $exception)
  (data (i32.const 16) "x-plugins")
  (global $request (mut i32) (i32.const 0))
  (global $response (mut i32) (i32.const 0))

  (func (export "proxy_abi_version_0_1_0"))
  (func (export "malloc") (param i32) (result i32) (i32.const 1024))
  (func (export "proxy_on_context_create") (param i32 i32))
  (func (export "proxy_on_configure") (param i32 i32) (result i32)
    (block $caught (try_table (catch $exception $caught) (throw $exception)))
    (drop (call $period (i32.const 50)))
    (i32.eqz (call $configuration (i32.const 4) (i32.const 8))))

  (func (export "proxy_on_request_headers") (param $context i32) (param i32) (result i32)
    (drop (call $clear_route))
    (global.set $request (local.get $context))
    (i32.const 1))
  (func (export "proxy_on_response_headers") (param $context i32) (param i32) (result i32)
    (drop (call $add (i32.const 2) (i32.const 16) (i32.const 9) (i32.load (i32.const 4)) (i32.atomic.load (i32.const 8))))
    (global.set $response (local.get $context))
    (i32.const 1))

  (func (export "proxy_on_tick") (param i32)
    (if (global.get $request) (then
      (drop (call $select (global.get $request)))
      (global.set $request (i32.const 0))
      (drop (call $continue_request))))
    (if (global.get $response) (then
      (drop (call $select (global.get $response)))
      (global.set $response (i32.const 0))
      (drop (call $continue_response))))))
