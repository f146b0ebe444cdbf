# Kubernetes' Ingresses and GatewayPolicies at a manually deployed gateway.
apiVersion: v1
kind: Pod
metadata:
  name: gateway-5d9c8-x1
  generateName: gateway-5d9c8-
  namespace: istio-system
  labels: {istio: ingressgateway, pod-template-hash: 5d9c8}
  ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: gateway-5d9c8, uid: "1", controller: true}]
spec: {containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: istio-ingressgateway, namespace: istio-system}
spec:
  type: LoadBalancer
  selector: {istio: ingressgateway}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: https, port: 443, targetPort: 8443}]
status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: istio}, spec: {controller: istio.io/ingress-controller}}
---
{apiVersion: v1, kind: Secret, metadata: {name: shop, namespace: shop}, stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
  namespace: shop
  creationTimestamp: "2024-01-01T00:00:00Z"
  annotations: {nginx.ingress.kubernetes.io/rewrite-target: /}
spec:
  ingressClassName: istio
  tls: [{hosts: [shop.com], secretName: shop}]
  defaultBackend: {service: {name: web, port: {name: http}}}
  rules:
  - host: shop.com
    http:
      paths:
      - {path: /cart, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}
      - {path: /exact, pathType: Exact, backend: {service: {name: web, port: {name: missing}}}}
      - {path: /static/*, pathType: ImplementationSpecific, backend: {service: {name: web, port: {number: 80}}}}
---
# The host is taken.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: login, namespace: guest, creationTimestamp: "2025-01-01T00:00:00Z", annotations: {kubernetes.io/ingress.class: istio}}
spec:
  rules: [{host: shop.com, http: {paths: [{path: /login, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
---
# Another controller's gets no problem.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: other, namespace: guest, annotations: {nginx.ingress.kubernetes.io/rewrite-target: /}}
spec: {ingressClassName: nginx, defaultBackend: {service: {name: web, port: {number: 80}}}}
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: all, namespace: istio-system}
spec:
  targetRefs: [{group: apps, kind: Deployment, name: gateway}]
  compression: {algorithms: [Gzip], minSize: 2Ki, contentTypes: [text/html]}
  errorPages: [{statusCodes: [404, 5xx], body: Sorry}]
  requestId: {keep: true}
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: office, namespace: shop}
spec:
  targetRefs: [{group: networking.k8s.io, kind: Ingress, name: web}]
  clientAddresses: {allow: [192.0.2.0/24], deny: [192.0.2.7]}
  requestBody: {maxSize: 1Mi}
  requestId: {keep: true}
---
# A target is always in the policy's own namespace.
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: foreign, namespace: guest}
spec:
  targetRefs: [{group: networking.k8s.io, kind: Ingress, name: web}]
  clientAddresses: {deny: [0.0.0.0/0]}
