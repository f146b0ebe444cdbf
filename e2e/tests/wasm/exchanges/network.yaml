# SPDX-License-Identifier: Apache-2.0
# The server echoes.
module: plugin
spec: {type: NETWORK, pluginConfig: {name: a, mode: network}}
exchanges:
- request: {tcp: "hello\n"}
  response: 'a: HELLO'
- request: {tcp: "close\n"}
  response: '(closed)'
- request: {tcp: "again\n"}
  response: 'a: AGAIN'
- request: {tcp: "trap\n"}
  response: '(closed)'
