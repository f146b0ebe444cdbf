# SPDX-License-Identifier: Apache-2.0
module: plugin
spec: {pluginConfig: {name: a, mode: declare}}
exchanges:
- request: {do: 'zlib hello'}
  response: '200 [content-type: text/plain; x-plugins: a] "hello"'
- request: {do: 'foreign uncompress "x\x9c\xcbH\xcd\xc9\xc9\x07\x00\x06,\x02\x15"'}
  response: '200 [content-type: text/plain; x-plugins: a] "hello"'
- request: {do: 'foreign uncompress "invalid"'}
  response: '200 [content-type: text/plain; x-plugins: a] unknown status code: 3'
- request: {do: 'foreign uncompress "x\x9c\xcbH\xcd"'}
  response: '200 [content-type: text/plain; x-plugins: a] unknown status code: 3'
- request: {do: 'foreign clear_route_cache "-"'}
  response: '200 [content-type: text/plain; x-plugins: a] ""'
- request: {do: 'foreign unknown "-"'}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: not found'
- request: {do: 'foreign verify_signature "\x0a\x06\x73\x68\x61\x32\x35\x36\x12\x5b\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00\x04\x75\x3b\x16\xd5\xbb\xe8\x88\x10\x89\x14\x3b\xb6\x1f\xee\x5f\x74\xbe\xaf\x2a\xde\xcf\x56\xfb\x1d\x15\x8b\x91\xeb\x0b\xac\xc8\x06\x1c\x86\xed\x44\x12\x59\x1c\xaf\xa1\x48\xc3\x10\x56\x58\xfa\x51\xc3\x42\xae\x36\xbe\x2e\xae\xff\xa3\x20\x17\xcd\xfa\x0b\xd9\xe6\x1a\x47\x30\x45\x02\x20\x1e\x3e\x54\x32\xb2\x31\xee\xc6\xdf\xf7\x12\x27\x4d\x06\x0b\x17\x95\x0d\x9e\xe2\x07\xd1\xf7\xde\x57\xa2\x24\xa7\x50\xdd\xaa\xcd\x02\x21\x00\x83\x3d\xfd\xf8\x69\x86\xf9\x19\xfc\x4f\x05\x5b\xc2\x1c\x05\x86\x9a\x05\x33\x27\xcb\x88\x46\x65\xcd\x67\x2f\xba\x6d\x8d\xc1\x9f\x22\x05\x68\x65\x6c\x6c\x6f"'}
  response: '200 [content-type: text/plain; x-plugins: a] "\b\x01"'
- request: {do: 'set-twice other'}
  response: '200 [content-type: text/plain; x-plugins: a] <nil> "second"'
- request: {do: 'set-twice fixed'}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: bad argument "first"'
- request: {do: 'evaluate request.url_path.matches(''^/(a|{id})'')', path: /a}
  response: '200 [content-type: text/plain; x-plugins: a] "\x01"'
- request: {do: 'evaluate request.url_path.matches(''^/reviews/[[:alnum:]]*$'') && request.method == ''GET''', path: /reviews/1}
  response: '200 [content-type: text/plain; x-plugins: a] "\x01"'
- request: {do: 'evaluate request.method in [''PUT'', ''POST'']'}
  response: '200 [content-type: text/plain; x-plugins: a] "\x00"'
- request: {do: 'evaluate request.headers[''x-color'']', headers: {x-color: blue}}
  response: '200 [content-type: text/plain; x-plugins: a] "blue"'
- request: {do: 'evaluate request.headers[''x-color''] == ''blue'''}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: internal failure'
- request: {do: 'evaluate ''x-color'' in request.headers'}
  response: '200 [content-type: text/plain; x-plugins: a] "\x00"'
- request: {do: 'evaluate request.size', body: [hello]}
  response: '200 [content-type: text/plain; x-plugins: a] "\x05\x00\x00\x00\x00\x00\x00\x00"'
- request: {do: 'evaluate ('}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: bad argument'
- request: {do: 'foreign expr_evaluate "none"'}
  response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: not found'
- request: {do: 'evaluate 1 + 1 == 2'}
  response: '200 [content-type: text/plain; x-plugins: a] "\x01"'
  waypoint:
    response: '200 [content-type: text/plain; x-plugins: a] error status returned by host: bad argument'
    reason: Culvert has a subset of CEL. The plugin's status names what it lacks.
