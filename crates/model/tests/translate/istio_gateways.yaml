# Istio's Gateway and VirtualServices at a manually deployed gateway.
apiVersion: v1
kind: Pod
metadata: {name: istio-ingressgateway, namespace: edge, labels: {istio: ingressgateway}}
spec:
  containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}], ports: [{name: https, containerPort: 8443}]}]
---
# It has the labels but is not a gateway, so it gets nothing.
apiVersion: v1
kind: Pod
metadata: {name: other, namespace: edge, labels: {istio: ingressgateway}}
spec: {containers: [{name: app}]}
---
# A gateway in another namespace gets no key from the first one's.
apiVersion: v1
kind: Pod
metadata: {name: copy, namespace: guest, labels: {istio: ingressgateway}}
spec: {containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: istio-ingressgateway, namespace: edge}
spec:
  selector: {istio: ingressgateway}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: https, port: 443, targetPort: https}]
---
{apiVersion: v1, kind: Secret, metadata: {name: shop, namespace: edge}, stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
# Only its CA certificate is sent.
{apiVersion: v1, kind: Secret, metadata: {name: shop-cacert, namespace: edge}, stringData: {ca.crt: $AUTHORITY, tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
{apiVersion: v1, kind: Secret, metadata: {name: cacerts, namespace: edge}, stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}, {name: tls, port: 443}]}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: web, namespace: edge}
spec: {host: web.shop.svc.cluster.local, exportTo: [.], trafficPolicy: {loadBalancer: {simple: RANDOM}}}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: a, namespace: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {port: {number: 80, name: http, protocol: HTTP}, hosts: ["*"]}
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [./*.shop.com]
    tls: {mode: MUTUAL, credentialName: shop, minProtocolVersion: TLSV1_3, subjectAltNames: [client.shop.com]}
  - {port: {number: 443, name: tls, protocol: TLS}, hosts: [db.shop.com], tls: {mode: PASSTHROUGH}}
  - {port: {number: 9000, name: tcp, protocol: TCP}, hosts: ["*"]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: b, namespace: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {port: {number: 80, name: shared, protocol: HTTP}, hosts: ["*"]}
  - {port: {number: 80, name: redirect, protocol: HTTP}, hosts: [secure.shop.com], tls: {httpsRedirect: true}}
  - {port: {number: 9000, name: conflict, protocol: HTTP}, hosts: ["*"]}
  - {port: {number: 443, name: ca, protocol: HTTPS}, hosts: [ca.shop.com], tls: {mode: SIMPLE, credentialName: cacerts}}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: unselected, namespace: shop}
spec: {selector: {istio: egressgateway}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ["*"]}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec:
  hosts: [www.shop.com, db.shop.com]
  gateways: [a]
  exportTo: [edge]
  http:
  - {name: other-gateway, match: [{gateways: [b]}], directResponse: {status: 404}}
  - {name: only-https, match: [{scheme: {exact: https}}], directResponse: {status: 204}}
  - {match: [{port: 80, gateways: [a]}], delegate: {name: api, namespace: api}}
  tls: [{match: [{sniHosts: [db.shop.com]}], route: [{destination: {host: web, port: {number: 443}}}]}]
  tcp: [{match: [{port: 9000}], route: [{destination: {host: web, port: {number: 80}}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: api, namespace: api}
spec: {http: [{name: delegated, match: [{uri: {prefix: /api}}], route: [{destination: {host: web.shop.svc.cluster.local}}]}]}
---
# The HTTPS server admits only its own namespace.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: foreign, namespace: guest}
spec:
  hosts: [guest.shop.com]
  gateways: [shop/a, missing]
  http: [{match: [{port: 443}], directResponse: {status: 200}}]
