# SPDX-License-Identifier: Apache-2.0
module: abi-0.1.wat
spec: {pluginConfig: {a: b}}
exchanges:
- request: {}
  response: '200 [x-plugins: {"a":"b"}; x-server: 1]'
