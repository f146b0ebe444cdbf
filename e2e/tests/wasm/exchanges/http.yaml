# SPDX-License-Identifier: Apache-2.0
# A response is STATUS [HEADERS] BODY [TRAILERS]. The server reports what it received in x-seen- headers.
module: plugin
spec: {pluginConfig: {name: a}}
exchanges:
- request: {}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1]'
- request: {http2: true}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1]'
# Headers
- request: {do: headers, headers: {x-twice: "1", x-replaced: old, x-removed: "1"}}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-replaced: new; x-seen-x-twice: 1,2; x-status: 200]'
- request: {do: headers, http2: true}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-replaced: new; x-seen-x-twice: 2; x-status: 200]'
- request: {do: all-headers, path: /p, headers: {x-kept: "1"}}
  response: '200 [x-plugins: a; x-seen-path: /p; x-seen-x-appended: 1; x-seen-x-kept: 1; x-seen-x-plugins: a; x-server: 1]'
- request: {do: "set :path /new?q=1"}
  response: '200 [x-plugins: a; x-seen-path: /new?q=1; x-seen-x-plugins: a; x-server: 1]'
- request: {do: status 202}
  response: '202 [x-plugins: a; x-seen-x-plugins: a; x-server: 1]'
- request: {do: "get :authority"}
  response: '200 [content-type: text/plain; x-plugins: a] "app.example"'
- request: {do: "get :authority", http2: true}
  response: '200 [content-type: text/plain; x-plugins: a] "app.example"'
- request: {do: "get :path", path: "/p?q=1"}
  response: '200 [content-type: text/plain; x-plugins: a] "/p?q=1"'
- request: {do: "get :method"}
  response: '200 [content-type: text/plain; x-plugins: a] "GET"'
- request: {do: "get :scheme"}
  response: '200 [content-type: text/plain; x-plugins: a] "http"'
- request: {do: get host}
  response: '200 [content-type: text/plain; x-plugins: a] "app.example"'
- request: {do: get X-Color, headers: {x-color: blue}}
  response: '200 [content-type: text/plain; x-plugins: a] "blue"'
- request: {do: get x-missing}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: not found'
- request: {do: get content-length, body: [hello]}
  response: '200 [content-type: text/plain; x-plugins: a] "5"'
- request: {do: end-of-stream}
  response: '200 [content-type: text/plain; x-plugins: a] true'
- request: {do: end-of-stream, http2: true}
  response: '200 [content-type: text/plain; x-plugins: a] true'
- request: {do: end-of-stream, body: [hello]}
  response: '200 [content-type: text/plain; x-plugins: a] false'
# Bodies and trailers
- request: {body: [hello]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] hello'
- request: {do: body, body: [hello]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] <HELLO> (7 bytes)'
- request: {do: body, body: [one, two, three]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] <ONETWOTHREE> (13 bytes)'
- request: {do: body, body: [one, two], http2: true}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] <ONETWO> (8 bytes)'
- request: {do: body, body: [abcdefgh], repeat: 50000}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] 400017 bytes, sha256 4ad5095e'
- request: {do: stream, body: [one, two, three]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] ONETWOTHREE'
- request: {do: stream, body: [abcdefgh], repeat: 300000}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] 2400000 bytes, sha256 c9a1fc03'
- request: {do: body, body: [abcdefgh], repeat: 131073}
  response: '413 [content-type: text/plain; x-plugins: a] Payload Too Large (17 bytes)'
- request: {do: trailers, http2: true, headers: {content-type: application/grpc}, body: [hello], trailers: {x-sum: "1"}}
  response: '200 [content-type: application/grpc; x-plugins: a; x-seen-x-count: 1; x-seen-x-plugins: a; x-seen-x-sum: 10; x-server: 1] hello [grpc-status: 0; x-plugins: a]'
- request: {do: body, http2: true, headers: {content-type: application/grpc}, body: [one, two], trailers: {x-sum: "1"}}
  response: '200 [content-type: application/grpc; x-plugins: a; x-seen-x-plugins: a; x-seen-x-sum: 1; x-server: 1] onetwo [grpc-status: 0; x-removed: 1]'
# Local replies
- request: {do: reply}
  response: '418 [content-type: text/plain; x-plugins: a; x-reason: plugin] denied'
- request: {do: reply, http2: true}
  response: '418 [content-type: text/plain; x-plugins: a; x-reason: plugin] denied'
- request: {do: reply, http2: true, headers: {content-type: application/grpc}, body: [hello]}
  response: '200 [content-type: application/grpc; grpc-message: denied; grpc-status: 2; x-plugins: a; x-reason: plugin]'
- request: {do: reply-grpc, http2: true, headers: {content-type: application/grpc}, body: [hello]}
  response: '200 [content-type: application/grpc; grpc-message: denied; grpc-status: 7; x-plugins: a]'
- request: {do: reply-to-body, body: [one, two]}
  response: '418 [content-type: text/plain; x-plugins: a; x-reason: plugin] denied'
- request: {do: reply-to-response}
  response: '418 [content-type: text/plain; x-reason: plugin] denied'
# Pause and resume
- request: {do: tick}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: tick; x-server: 1]'
- request: {do: tick, body: [one, two]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: tick; x-server: 1] onetwo'
- request: {do: tick-body, body: [hello]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-server: 1] hello'
- request: {do: tick-response, body: [hello]}
  response: '200 [x-plugins: a; x-result: tick; x-seen-x-plugins: a; x-server: 1] hello'
- request: {do: tick-reply}
  response: '418 [content-type: text/plain; x-plugins: a; x-reason: plugin] denied'
- request: {do: queue message}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: message; x-server: 1]'
# Callouts
- request: {do: "call outbound|80||direct.plugins.svc.cluster.local", body: [hello]}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1] hello'
- request: {do: "call outbound|81||direct.plugins.svc.cluster.local"}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1]'
- request: {do: "call outbound|443||secure.example"}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1]'
- request: {do: "call outbound|443|v1|secure.example"}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1]'
- request: {do: "call inbound-vip|80|http|http.plugins.svc.cluster.local"}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1]'
- request: {do: "call-without-authority outbound|80||direct.plugins.svc.cluster.local"}
  response: '200 [x-plugins: a; x-seen-x-plugins: a; x-seen-x-result: 200 /callout a question; x-server: 1]'
- request: {do: 'call outbound|443|v2|secure.example'}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: bad argument'
- request: {do: "call-response outbound|80||direct.plugins.svc.cluster.local", body: [hello]}
  response: '200 [x-plugins: a; x-result: 200 /callout a question; x-seen-x-plugins: a; x-server: 1] hello'
- request: {do: call unknown}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: bad argument'
# Shared data, metrics and WASI
- request: {do: shared-data key}
  response: '200 [content-type: text/plain; x-plugins: a] true true second'
- request: {do: metrics}
  response: '200 [content-type: text/plain; x-plugins: a] 3 4'
- request: {do: env PATH}
  response: '200 [content-type: text/plain; x-plugins: a]  false'
- request: {do: wasi}
  response: '200 [content-type: text/plain; x-plugins: a] <nil> true true'
# Properties
- request: {do: property request.path, path: "/p?q=1"}
  response: '200 [content-type: text/plain; x-plugins: a] "/p?q=1"'
- request: {do: property request.url_path, path: "/p?q=1"}
  response: '200 [content-type: text/plain; x-plugins: a] "/p"'
- request: {do: property request.query, path: "/p?q=1"}
  response: '200 [content-type: text/plain; x-plugins: a] "q=1"'
- request: {do: property request.host}
  response: '200 [content-type: text/plain; x-plugins: a] "app.example"'
- request: {do: property request.method}
  response: '200 [content-type: text/plain; x-plugins: a] "GET"'
- request: {do: property request.scheme}
  response: '200 [content-type: text/plain; x-plugins: a] "http"'
- request: {do: property request.protocol}
  response: '200 [content-type: text/plain; x-plugins: a] "HTTP/1.1"'
- request: {do: property request.useragent, headers: {user-agent: test}}
  response: '200 [content-type: text/plain; x-plugins: a] "test"'
- request: {do: property request.referer, headers: {referer: "http://other.example/"}}
  response: '200 [content-type: text/plain; x-plugins: a] "http://other.example/"'
- request: {do: property request.headers.x-color, headers: {x-color: blue}}
  response: '200 [content-type: text/plain; x-plugins: a] "blue"'
- request: {do: property request.size, body: [hello]}
  response: '200 [content-type: text/plain; x-plugins: a] "\x05\x00\x00\x00\x00\x00\x00\x00"'
- request: {do: property plugin_root_id}
  response: '200 [content-type: text/plain; x-plugins: a] ""'
- request: {do: property no.such.property}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: not found'
- request: {do: property request.protocol, http2: true}
  response: '200 [content-type: text/plain; x-plugins: a] "HTTP/2"'
- request: {do: response-property response.code}
  response: '200 [x-plugins: a; x-result: "\xc8\x00\x00\x00\x00\x00\x00\x00"; x-seen-x-plugins: a; x-server: 1]'
- request: {do: set-property blue}
  response: '200 [content-type: text/plain; x-plugins: a] "blue"'
# Last, because Envoy does not restart the plugin.
- request: {do: trap}
  response: '503'
