# SPDX-License-Identifier: Apache-2.0
module: rust
spec: {pluginConfig: {}}
exchanges:
- request: {}
  response: '200 [x-plugins: rust; x-seen-x-plugins: rust; x-server: 1]'
- request: {do: "grpc-call outbound|81||direct.plugins.svc.cluster.local", path: /unary}
  response: '200 [content-type: text/plain; x-plugins: rust] message question, status 0'
- request: {do: "grpc-call outbound|81||direct.plugins.svc.cluster.local", path: /denied}
  response: '200 [content-type: text/plain; x-plugins: rust] status 7'
- request: {do: "grpc-stream outbound|81||direct.plugins.svc.cluster.local", path: /stream}
  response: '200 [content-type: text/plain; x-plugins: rust] header rust, message first, message second, trailer 1, status 0'
- request: {do: "grpc-stream outbound|81||direct.plugins.svc.cluster.local", path: /denied}
  response: '200 [content-type: text/plain; x-plugins: rust] header rust, message first, message second, trailer 1, status 7'
- request: {do: grpc-call unknown}
  response: '200 [content-type: text/plain; x-plugins: rust] status InternalFailure'
  waypoint:
    response: '200 [content-type: text/plain; x-plugins: rust] status ParseFailure'
    reason: Envoy gives this status only if the unknown cluster is not in a GrpcService message. The call fails in both.
