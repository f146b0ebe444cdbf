# SPDX-License-Identifier: Apache-2.0
module: coraza
spec:
  pluginConfig:
    default_directives: default
    directives_map:
      default:
      - Include @recommended-conf
      - SecRuleEngine On
      - Include @crs-setup-conf
      - Include @owasp_crs/*.conf
      - SecRule REQUEST_URI "@streq /admin" "id:101,phase:1,deny,status:401"
      - SecRule RESPONSE_HEADERS:x-seen-path "@streq /internal" "id:102,phase:3,deny,status:406"
exchanges:
- request: {path: /admin}
  response: '401'
- request: {}
  response: '200 [x-server: 1]'
- request: {path: "/search?q=shoes"}
  response: '200 [x-seen-path: /search?q=shoes; x-server: 1]'
- request: {path: "/search?q=shoes", http2: true}
  response: '200 [x-seen-path: /search?q=shoes; x-server: 1]'
- request: {path: /internal}
  response: '406'
# The Core Rule Set
- request: {path: "/search?q=%3Cscript%3Ealert(1)%3C/script%3E"}
  response: '403'
- request: {path: "/search?q=1%27%20OR%20%271%27=%271", http2: true}
  response: '403'
- request: {headers: {user-agent: sqlmap}}
  response: '403'
- request: {headers: {content-type: application/x-www-form-urlencoded}, body: [name=someone]}
  response: '200 [x-server: 1] name=someone'
- request: {headers: {content-type: application/x-www-form-urlencoded}, body: ["name=<script>alert(1)</script>"]}
  response: '403'
- request: {headers: {content-type: application/x-www-form-urlencoded}, body: ["name=<scr", "ipt>alert(1)</script>"]}
  response: '403'
