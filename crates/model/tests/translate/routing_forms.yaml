# Forms of routes that are common under Istio. fuzz/tests/routing.rs sends requests through the result.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: Hostname, value: gate.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: app, namespace: shop}
spec: {clusterIP: 10.9.0.1, ports: [{port: 8080, name: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: ports, namespace: shop}
spec: {clusterIP: 10.9.0.2, ports: [{port: 80, name: http}, {port: 9090, name: http-metrics}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec: {clusterIP: 10.9.0.3, ports: [{port: 80, name: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: alias, namespace: shop}
spec: {type: ExternalName, externalName: cart.shop.svc.cluster.local.}
---
apiVersion: v1
kind: Service
metadata: {name: loop, namespace: shop}
spec: {type: ExternalName, externalName: loop.shop.svc.cluster.local}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: ports, namespace: shop}
spec:
  hosts: [ports]
  http:
  - {match: [{port: 80}], directResponse: {status: 202}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: app, namespace: shop}
spec:
  hosts: [app]
  http:
  - match: [{uri: {prefix: /Orders/}, ignoreUriCase: true}]
    rewrite: {uri: /}
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /one/}}, {uri: {exact: /one}}, {uri: {regex: "/uno/.*"}}]
    rewrite: {uri: /}
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /bytes}}]
    rewrite: {uri: /v2/, authority: "site.example:8080"}
    route: [{destination: {host: app}, headers: {request: {set: {host: loses.example}}}}]
  - match: [{uri: {prefix: /strip}}]
    rewrite: {uri: " "}
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /host}}]
    headers: {request: {set: {Host: site.example, connection: close}}}
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /headers}}]
    headers:
      request:
        remove: [x-both]
        set: {x-both: a, x-real-ip: "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%", x-start: "t=%UNIQUE_ID%"}
        add: {x-both: b}
      response: {set: {x-echo: "%REQ(:METHOD)% %REQ(x-in)% 100%%"}}
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /away}}]
    redirect: {uri: "/login?next=home"}
  - match: [{uri: {prefix: /spa}}]
    redirect: {uri: "/#/start", authority: other.example}
  - match: [{uri: {prefix: /old/}}]
    redirect: {prefixRewrite: /new/, scheme: https, derivePort: FROM_REQUEST_PORT, redirectCode: 308}
  - match: [{uri: {prefix: /write}, method: {regex: "POST|PUT"}, scheme: {regex: "https?"}}]
    directResponse: {status: 202}
  - match: [{uri: {prefix: /present}, headers: {x-in: {regex: "*"}, ":authority": {prefix: app}}, port: 0}]
    directResponse: {status: 203}
  - match: [{uri: {prefix: /cors}}]
    corsPolicy:
      allowOrigin: ["capacitor://localhost", "https://*.example"]
      allowMethods: ["GET, PUT"]
      maxAge: 604800s
      unmatchedPreflights: IGNORE
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /fault}}]
    fault: {abort: {httpStatus: 507}, delay: {fixedDelay: 1s, percent: 10}}
    mirror: {host: cart}
    mirrorPercent: 25
    route: [{destination: {host: app}}]
  - match: [{uri: {prefix: /alias}}]
    mirror: {host: app}
    mirror_percent: 5
    route: [{destination: {host: alias}}]
  - match: [{uri: {prefix: /loop}}]
    route: [{destination: {host: loop}}]
  - match: [{uri: {regex: '/a/[\w-.]+'}}, {uri: {regex: '/c/\Qa.b\E'}}, {headers: {x-template: {regex: '/u/{id}'}}}]
    directResponse: {status: 202}
  - match: [{uri: {prefix: /quoted}}]
    rewrite: {uriRegexRewrite: {match: '^/quoted\Q.\E([\w-.]+)', rewrite: '/\1'}}
    route: [{destination: {host: app}}]
  - match: [{queryParams: {q: {exact: a%20b}}}, {queryParams: {r: {regex: 'a\+b'}}}]
    directResponse: {status: 202}
  - match: [{uri: {prefix: /no-host}}]
    route: [{destination: {host: mistyped}}]
  - match: [{uri: {prefix: /no-subset}}]
    route: [{destination: {host: app, subset: mistyped}}]
  - match: [{uri: {prefix: /no-port}}]
    route: [{destination: {host: ports, port: {number: 81}}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: ports, namespace: shop}
spec:
  host: ports
  trafficPolicy:
    retryBudget: {percent: 10}
    connectionPool: {http: {useClientProtocol: true}}
    portLevelSettings: [{port: {number: 9090}, connectionPool: {http: {h2UpgradePolicy: UPGRADE}}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: cart, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: cart}]
  rules:
  - matches: [{path: {value: /host}}]
    filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: Host, value: inner.example}]}}]
    backendRefs: [{name: alias, port: 80}, {name: mistyped, port: 80, weight: 0}]
  - matches: [{path: {value: /session}}]
    sessionPersistence: {absoluteTimeout: 1h, cookie: {name: basket, path: /session}}
    backendRefs: [{name: cart, port: 80}]
  - matches: [{path: {value: /permanent}}]
    sessionPersistence: {absoluteTimeout: 1h, cookie: {name: basket, lifetimeType: Permanent}}
    backendRefs: [{name: cart, port: 80}]
  - matches: [{queryParams: [{name: q, value: a b}]}, {path: {type: RegularExpression, value: '/a/[\w-.]+'}}]
    backendRefs: [{name: mistyped, port: 80}]
  - sessionPersistence: {type: Header, header: {name: x-basket}}
    backendRefs: [{name: cart, port: 80}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: dynamic, namespace: shop}
spec:
  hosts: ["*.lab.example"]
  addresses: [192.0.2.1]
  resolution: DYNAMIC_DNS
  ports: [{number: 80, name: http, protocol: HTTP, targetPort: 443}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: dynamic, namespace: shop}
spec: {host: "*.lab.example", trafficPolicy: {tls: {mode: SIMPLE}}}
